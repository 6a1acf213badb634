"""Replays SQLite's own tests on plain SQLite and on a Wallaby node, and compares the two.

The node must run with --double-quoted-strings and --libsql-double-quoted-strings, and its database
is overwritten. Each result is compared, and so is the whole content after each failing write and at
the end of each database. The results that the test files expect are not used.

modes:
  stream   libSQL's protocol, with one statement per request
  batch    libSQL's protocol, with one transaction per request
  request  rqlite's API, with one transaction per request

The last line of the output is a summary in JSON. The exit status is 1 after a wrong state or a
transport error. Other kinds of difference are only recorded.
"""

import argparse
import collections
import json
import os
import pathlib
import re
import sys

import apsw

import suite
from node import Node, TransportError
from oracle import TooCostly
from session import STATE_AFTER_FAILURE, STATE_AT_END, Session
from statements import is_excluded, trigger_event

TRANSPORT_ERROR = "transport error"
FAILURES = (STATE_AFTER_FAILURE, STATE_AT_END, TRANSPORT_ERROR, "integrity_check")
PRINTED_FAILURES_MAX = 5

SOURCE_FILES_MIN = 500
STATEMENTS_PER_FILE_MAX = 1500
POISONED_WRITES_PER_FILE_MAX = 40

# These statements fail at run time, in ways that SQLite does not foresee when it compiles a write.
POISONS = [
    "SELECT 1 FROM json_each('{')",
    "SELECT sum(column1) FROM (VALUES (9223372036854775807), (1))",
    "SELECT 1 LIMIT 'x'",
]


class Report:
    """Counts what was compared, and writes each difference to `out` as a line of JSON."""

    def __init__(self, out):
        self.counts = collections.Counter()
        self.current_file = None
        self.failures = []
        self._differences = collections.Counter()
        self._out = out

    def add_difference(self, kind, sql, expected, actual, history):
        self._differences[kind] += 1
        record = {
            "kind": kind,
            "file": self.current_file,
            "sql": sql,
            "sqlite": str(expected)[:600],
            "wallaby": str(actual)[:600],
        }
        if kind in FAILURES:
            self.failures.append(record)
        print(json.dumps({**record, "before": history[-60:]}), file=self._out, flush=True)

    def summary(self):
        return {"compared": self.counts, "differences": self._differences}


class Poisoner:
    """Makes the writes of one file fail after they have changed a row."""

    def __init__(self, session, counts):
        self._session = session
        self._counts = counts
        self._shapes = set()

    def run(self, sql):
        """Runs a write with a trigger that fails, unless a similar write has already had one."""
        event = trigger_event(sql)
        if not event or self._session.in_transaction or is_excluded(sql):
            return
        shape = re.sub(r"'[^']*'|\d+\b", "", sql)
        if shape in self._shapes or len(self._shapes) >= POISONED_WRITES_PER_FILE_MAX:
            return
        self._shapes.add(shape)
        poison = POISONS[len(self._shapes) % len(POISONS)]
        if not self._session.run(f"CREATE TRIGGER poison AFTER {event} BEGIN {poison}; END"):
            return
        failed_before = self._counts["failing writes in autocommit"]
        self._session.run(sql)
        failed = self._counts["failing writes in autocommit"] - failed_before
        self._counts["poisoned writes"] += failed
        self._session.end_transaction()
        self._session.run("DROP TRIGGER IF EXISTS poison")


def replay_file(path, session, counts, poisons):
    """Replays one test file, from an empty database."""
    poisoner = Poisoner(session, counts)
    statements_max = counts["statements"] + STATEMENTS_PER_FILE_MAX
    session.reset()
    for event in suite.events(path):
        if counts["statements"] > statements_max:
            break
        if event in ("reset", "dropall"):
            if not session.is_new_database:
                session.compare_final_state()
                session.reset(keep_pragmas=event == "dropall")
        elif event == "reopen":
            if session.history:
                is_equal = session.compare_final_state()
                session.reopen(load=not is_equal, keep_pragmas=False)
        else:
            for sql in event:
                if poisons:
                    poisoner.run(sql)
                # As in SQLite's harness, an error ends the block.
                if not session.run(sql):
                    break
    session.compare_final_state()


def replay_files(paths, node, options, report):
    """Replays the files in order, up to the first transport error."""
    for path in paths:
        report.current_file = path.stem
        report.counts["files"] += 1
        session = Session(node, options.mode, report)
        try:
            node.close_stream()
            if options.capture:
                node.enable_capture()
            replay_file(path, session, report.counts, options.poison)
        except TooCostly:
            report.counts["files cut short"] += 1
        except TransportError as error:
            last = "".join(session.history[-1:])
            report.add_difference(TRANSPORT_ERROR, last, None, error, session.history)
            return


def choose_files(options):
    paths = suite.shuffled_files(options.source, options.seed)
    if len(paths) < SOURCE_FILES_MIN:
        sys.exit(f"{options.source} has only {len(paths)} test files; is it SQLite's whole source?")
    paths = [path for path in paths if re.search(options.only, path.stem)]
    if not paths:
        sys.exit(f"no test file in {options.source} matches '{options.only}'")
    start = options.start % len(paths)
    return (paths[start:] + paths[:start])[: options.files]


def check_version(node):
    [result] = node.run_on_stream(["SELECT sqlite_version()"])
    [[version]] = result.rows
    if version != apsw.sqlite_lib_version():
        sys.exit(
            f"the node has SQLite {version}, but APSW has {apsw.sqlite_lib_version()}; "
            "update wal-tests/clients/sqlite-suite/requirements.txt"
        )


def parse_options():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("address", help="HOST:PORT of the node")
    add("source", type=pathlib.Path, help="SQLite's source tree")
    add("--mode", choices=["stream", "batch", "request"], default="stream")
    add("--poison", action="store_true", help="first run each write with a trigger that fails")
    add("--capture", action="store_true", help="enable change data capture")
    add("--only", default="", metavar="REGEX", help="replay only files whose name matches")
    add("--seed", type=int, default=0, help="decides the order of the files")
    add("--start", type=int, default=0, help="the position of the first file; wraps around")
    add("--files", type=int, help="how many files to replay; by default all")
    add("--out", default=os.devnull, help="a file for all differences and the SQL before each")
    return parser.parse_args()


def main():
    options = parse_options()
    paths = choose_files(options)
    node = Node(options.address)
    check_version(node)
    with open(options.out, "w") as out:
        report = Report(out)
        replay_files(paths, node, options, report)
    for failure in report.failures[:PRINTED_FAILURES_MAX]:
        print(json.dumps(failure, indent=2))
    print(json.dumps(report.summary()))
    return 1 if report.failures else 0


if __name__ == "__main__":
    sys.exit(main())
