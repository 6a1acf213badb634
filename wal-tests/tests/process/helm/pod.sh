#!/bin/sh
# Runs a program like a container: as $POD_USER, with $POD_ROOT as its read-only root directory.
# Each line of $POD_MOUNTS is `ro|rw TARGET SOURCE`. Every step execs, so the process ID stays.
set -eu
PATH=$PATH:/usr/sbin:/sbin
if [ -z "${POD_IS_UNSHARED:-}" ]; then
    POD_IS_UNSHARED=1 exec unshare --mount sh "$0" "$@"
fi
mount --bind "$POD_ROOT" "$POD_ROOT"
echo "$POD_MOUNTS" | while read -r mode target source; do
    if [ -d "$source" ]; then
        mkdir -p "$POD_ROOT$target"
    else
        touch "$POD_ROOT$target"
    fi
    mount --rbind "$source" "$POD_ROOT$target"
    [ "$mode" = rw ] || mount -o remount,bind,ro "$POD_ROOT$target"
done
mount -o remount,bind,ro "$POD_ROOT"
unset HOME TMPDIR
exec chroot --userspec="$POD_USER" "$POD_ROOT" /wallaby "$@"
