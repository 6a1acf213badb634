"""Runs SQLAlchemy's dialect test suite against a node: python compare.py DIALECT HOST:PORT

Every failure must have a cause that is listed here. A failed test is retried once, because the
leader may have been killed while it ran.
"""

import os
import re
import subprocess
import sys

# The causes of failures, each with the prefixes of the tests' names.
RQLITE = {
    "client: returns dates as objects where SQLAlchemy expects strings": (
        "DateTest::", "DateTimeCoercedToDateTimeTest::", "TimeTest::", "TimeMicrosecondsTest::",
    ),
    "client: counts question marks in names as parameters": (
        "DifficultParametersTest::test_round_trip_same_named_column",
    ),
    "client: raises one error type for everything": ("ExceptionTest::test_integrity_error",),
    "dialect: reports no RETURNING support": ("ReturningGuardsTest::",),
}
LIBSQL = {
    "client: has no Binary constructor": (
        "BinaryTest::",
        "ReturningTest::test_imv_returning_datatypes[multiple_rows-not_sort_by_parameter_order-LargeBinary",
    ),
    "client: raises ValueError instead of DB-API exceptions": ("ExceptionTest::",),
    "client: cursor.description is empty, not None, for a statement without rows": (
        "InsertBehaviorTest::test_no_results_for_non_returning_insert",
        "SimpleUpdateDeleteTest::test_delete", "SimpleUpdateDeleteTest::test_update",
    ),
    "client: cursor.rowcount is 0, not -1, for a query": (
        "RowCountTest::test_non_rowcount_scenarios_no_raise[close_first-select]",
        "RowCountTest::test_non_rowcount_scenarios_no_raise[not_close_first-select]",
    ),
    "client: a closed cursor forgets lastrowid": ("LastrowidTest::test_native_lastrowid_autoinc",),
    "server: the test needs a second schema, and there is no ATTACH": (
        "ComponentReflectionTest::test_metadata[False-_exclusions_01-True]",
        "ComponentReflectionTest::test_metadata[True-",
        *(
            f"ComponentReflectionTestExtra::test_check_constraint_{name}[True"
            for name in ("inline", "mixed", "no_constraint", "parenthesized_expressions", "standalone")
        ),
    ),
}
DIALECT, ADDRESS = sys.argv[1:]
os.environ["DIALECT"] = DIALECT
# Each minimum is slightly below the number of tests that passed when this script was written.
CAUSES, PASSED_MIN = {"rqlite+pyrqlite": (RQLITE, 600), "sqlite+libsql": (LIBSQL, 900)}[DIALECT]


def run(url, *more):
    """Returns the number of passed tests, the names of the failed tests, and the output."""
    command = [sys.executable, "-B", "-m", "pytest", "-q", "-rfE", "--dburi", url, *more]
    printed = subprocess.run(command, capture_output=True, text=True).stdout
    failed = re.findall(r"^(?:FAILED|ERROR) test_suite.py::(\w+?)_(?:sqlite\+\w+|\d+_\d+_\d+)::(.*)$",
                        printed, re.MULTILINE)
    passed = re.search(r"(\d+) passed", printed)
    names = {f"{case}::{name.split(' - ')[0]}" for case, name in failed}
    return int(passed[1]) if passed else 0, names, printed


if CAUSES is RQLITE:
    CAUSES["suite: also fails with plain SQLite"] = tuple(run("sqlite://")[1])
url = f"{DIALECT}://{ADDRESS}/"
passed, failed, printed = run(url)
if failed:
    again, failed, printed = run(url, "--last-failed")
    passed += again
for cause, prefixes in CAUSES.items():
    explained = {name for name in failed if name.startswith(prefixes)}
    print(f"{len(explained)} failed: {cause}")
    failed -= explained
if failed or passed < PASSED_MIN:
    print(printed)
    sys.exit(f"{passed} passed; these fail without a known cause: {sorted(failed)}")
print(f"ok: {passed} cases of SQLAlchemy")
