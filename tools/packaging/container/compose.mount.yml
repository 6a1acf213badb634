# An application with its database in a Wallaby cluster. Run this file on each host of the
# application, with the static `wallaby` binary beside it; see `wallaby help mount`:
#
#     WALLABY_HOST=node1,node2,node3 docker compose -f compose.mount.yml up
#
# Begin on the host that has the data, or for a new installation with --create. Then copy its
# data/app.db.wallaby to the other hosts.
#
# No container engine has run this file. The tests imitate its volumes with mount namespaces.

services:
  # The mount is the entry point, so the image's own program runs on one host at a time.
  app:
    image: my-app
    entrypoint: /wallaby mount --cache /cache --allow-other --ready-addr :8001 /data/app.db --
    command: ./server
    environment: [WALLABY_HOST, WALLABY_USER]
    # Mounting needs root, the device and the capability. The command may drop them.
    user: root
    devices: [/dev/fuse]
    cap_add: [SYS_ADMIN]
    security_opt: ["apparmor=unconfined"]
    restart: always
    # Longer than --stop-timeout, so that the mount can hand its lease over.
    stop_grace_period: 20s
    ports: ["8000:8000", "8001:8001"]
    volumes:
      - ./wallaby:/wallaby:ro
      - cache:/cache
      # Share the directory, never the file. `rshared` shows the mounted files to the host.
      - ./data:/data:rshared

  # Optional: another program on the same database. On a standby, it can only read.
  worker:
    image: my-app
    command: ./worker
    restart: always
    volumes:
      # `rslave` shows the files whenever `app` mounts them, also after its restart.
      - ./data:/data:rslave

volumes:
  cache:
