"""Runs statements on the SQLite that APSW bundles. ../README.md describes the protocol."""

import sys

import apsw

# Without psow, SQLite pads each synchronous commit to a sector boundary.
flags = apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_URI
connection = apsw.Connection(f"file:{sys.argv[1]}?psow=0", flags=flags)
connection.set_busy_timeout(60_000)
for line in sys.stdin:
    if line == ".print end-of-output\n":
        print("end-of-output", flush=True)
        continue
    try:
        for row in connection.execute(line):
            print(*row)
    except apsw.Error as error:
        print("Runtime error:", error)
