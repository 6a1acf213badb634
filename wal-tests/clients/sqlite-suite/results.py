"""The result of a statement, and the rules by which two results are equal."""

import base64
import dataclasses
import math
import re

# Wallaby has its own messages for these errors of SQLite.
REWORDED_ERRORS = re.compile("no transaction is active|may not be (modified|dropped|altered)")


@dataclasses.dataclass
class Result:
    """What a statement returned. A field is None if it does not apply or is unknown."""

    error: str | None = None
    code: str | None = None
    columns: list | None = None
    rows: list | None = None
    changes: int | None = None
    rowid: int | None = None


def canonical(rows, is_libsql=True):
    """Returns each row as text, without the distinctions that the API cannot express."""

    def convert(value):
        if isinstance(value, float) and math.isinf(value):
            return None
        # rqlite's API has neither BLOBs nor two kinds of number.
        if not is_libsql and isinstance(value, (int, float)):
            return value + 0.0  # This also turns -0.0 into 0.0.
        if not is_libsql and isinstance(value, bytes):
            return base64.b64encode(value).decode()
        return value

    return [repr([convert(value) for value in row]) for row in rows]


def is_same_content(expected, actual):
    """Whether both queries failed, or returned the same rows in any order."""
    if expected.error or actual.error:
        return bool(expected.error) == bool(actual.error)
    if expected.rows is None:
        return True
    return sorted(canonical(expected.rows)) == sorted(canonical(actual.rows))


def is_same_error(expected, actual):
    """Whether Wallaby's error has SQLite's message, and SQLite's code if it has any."""
    if REWORDED_ERRORS.search(expected.error) or "shadow table" in actual.error:
        return True
    return expected.error in actual.error and (not actual.code or actual.code == expected.code)


def difference(sql, expected, actual, is_libsql):
    """Compares two successful results. Returns the kind of difference and both values, or None."""
    if expected.rows is not None:
        if canonical(expected.rows, is_libsql) != canonical(actual.rows, is_libsql):
            kind = "integrity_check" if "integrity_check" in sql.lower() else "result"
            return kind, expected.rows, actual.rows
    if expected.rows and expected.columns != actual.columns:
        return "column names", expected.columns, actual.columns
    counters = [(result.changes, result.rowid) for result in (expected, actual)]
    if any(None not in pair and pair[0] != pair[1] for pair in zip(*counters)):
        return "counters", *counters
    return None
