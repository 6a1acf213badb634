"""Runs SQLAlchemy's dialect test suite against plain SQLite and then against a node:
python compare.py HOST:PORT

Every test that passes with SQLite must pass with the node, except for known client limitations. A
failed test is retried once, because the leader may have been killed while it ran.
"""

import re
import subprocess
import sys

# Client limitations: it returns dates as objects where SQLAlchemy expects strings, counts question
# marks in names as parameters, raises one error type for everything, and reports no RETURNING support.
CLIENT = (
    "DateTest::", "DateTimeCoercedToDateTimeTest::", "TimeTest::", "TimeMicrosecondsTest::",
    "DifficultParametersTest::test_round_trip_same_named_column",
    "ExceptionTest::test_integrity_error", "ReturningGuardsTest::",
)
# Slightly below the number of tests that passed when this script was written.
PASSED_MIN = 600


def run(url, *more):
    """Returns the number of passed tests, the names of the failed tests, and the output."""
    command = [sys.executable, "-B", "-m", "pytest", "-q", "-rfE", "--dburi", url, *more]
    printed = subprocess.run(command, capture_output=True, text=True).stdout
    failed = re.findall(r"^(?:FAILED|ERROR) test_suite.py::(\w+?)_(?:sqlite\+\w+|\d+_\d+_\d+)::(.*)$",
                        printed, re.MULTILINE)
    passed = re.search(r"(\d+) passed", printed)
    names = {f"{case}::{name.split(' - ')[0]}" for case, name in failed}
    return int(passed[1]) if passed else 0, names, printed


_, failed_on_sqlite, _ = run("sqlite://")
url = f"rqlite+pyrqlite://{sys.argv[1]}/"
passed, failed, printed = run(url)
if failed:
    again, failed, printed = run(url, "--last-failed")
    passed += again
failed = sorted(name for name in failed - failed_on_sqlite if not name.startswith(CLIENT))
if failed or passed < PASSED_MIN:
    print(printed)
    sys.exit(f"{passed} passed; these fail here and not with SQLite: {failed}")
print(f"ok: {passed} cases of SQLAlchemy")
