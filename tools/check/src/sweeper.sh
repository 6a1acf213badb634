# Removes the scratch directories of a test run after its process exits; see scratch.rs.
# That process holds the write end of stdin, which the kernel closes however the process exits.
trap '' HUP INT TERM
read -r _

for root; do
    for environ in $(grep -lszF "WAL_TEST_DIR=$root/" /proc/[0-9]*/environ); do
        process=${environ#/proc/}
        kill -9 "${process%/environ}"
    done
done

for root; do
    # Retry, because a node that was still exiting may have created another file.
    for _ in 1 2 3; do
        rmdir "$root" && break
        cat /proc/mounts | while read -r _ point _; do
            # Forcing aborts the requests that a killed FUSE mount has left unanswered.
            case $point in "$root"/*) umount -cfl "$point" || fusermount3 -uz "$point" ;; esac
        done
        losetup --noheadings --output NAME,BACK-FILE | while read -r device file; do
            case $file in "$root"/*) losetup --detach "$device" ;; esac
        done
        again=
        for dir in "$root"/*; do
            [ -n "$(find "$dir" -name .kept)" ] || rm -rf "$dir" || again=yes
        done
        rmdir "$root"
        [ "$again" ] || break
        sleep 1
    done
done
