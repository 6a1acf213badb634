"""The torture test's writer on Python's sqlite3. ../README.md describes the protocol."""

import sqlite3
import sys

connection = sqlite3.connect(f"file:{sys.argv[1]}?mode=rw", uri=True, isolation_level=None)
for line in sys.stdin:
    if line == ".print end-of-output\n":
        print("end-of-output", flush=True)
        continue
    try:
        for (value,) in connection.execute(line):
            print(value)
    except sqlite3.Error as error:
        print("Runtime error:", error)
