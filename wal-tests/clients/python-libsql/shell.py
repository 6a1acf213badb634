"""Runs the lines of its input with Python's libsql, as ../README.md specifies."""

import sys
from contextlib import suppress

import libsql

db = libsql.connect(sys.argv[1], isolation_level=None)
for line in sys.stdin:
    if line.startswith(".print "):
        print(line.removeprefix(".print "), end="", flush=True)
        continue
    try:
        for statement in line.split(";")[:-1]:
            db.execute(statement)
    except Exception as error:
        print(repr(error))
        with suppress(Exception):
            db.rollback()
