"""Classifies statements by their text, and says which of them cannot be compared."""

import re

# The pragmas that change a connection. On rqlite's API they last for one request.
CONNECTION_PRAGMAS = {
    "automatic_index",
    "case_sensitive_like",
    "count_changes",
    "defer_foreign_keys",
    "foreign_keys",
    "full_column_names",
    "ignore_check_constraints",
    "legacy_alter_table",
    "recursive_triggers",
    "reverse_unordered_selects",
    "short_column_names",
    "trusted_schema",
}

COMPARED_PRAGMAS = CONNECTION_PRAGMAS | {
    "application_id",
    "foreign_key_check",
    "foreign_key_list",
    "index_info",
    "index_list",
    "index_xinfo",
    "integrity_check",
    "quick_check",
    "table_info",
    "table_xinfo",
    "user_version",
}

EXCLUDED = re.compile(
    r"""
    # Other files, and the temporary database
      ^(attach|detach|vacuum\b.*\binto)\b
    | \btemp["'\]]?\s*\. | ^(vacuum|analyze)\s+temp\b | sqlite_temp_
    # Results that depend on the build or on the layout of the file
    | ^explain\b | sqlite_(dbpage|stmt|source_id|compileoption|offset) | dbstat | rootpage
    | '\*(reads|id) | pragma_(?!table_x?info|index|foreign)
    # Functions that one side may lack
    | soundex | fts3_tokenizer | load_extension | \bcarray | generate_series | \bregexp\b
    """,
    re.IGNORECASE | re.DOTALL | re.VERBOSE,
)

WRITE = re.compile(
    r"""
    (?: (?:insert|replace) (?:\s+or\s+\w+)? \s+into
      | (?P<update>update) (?:\s+or\s+\w+)?
      | (?P<delete>delete) \s+from
    ) \s+ (?P<table>\w+) (?![\w.])
    """,
    re.IGNORECASE | re.VERBOSE,
)


def verb(sql):
    """Returns the first word, in lower case."""
    return re.match(r"\w*", sql)[0].lower()


def pragma(sql):
    """Returns the name of a pragma, or None, and whether the statement gives it a value."""
    match = re.match(r"(?i)pragma\s+(?:main\s*\.\s*)?(\w+)\s*([=(])?", sql)
    return (match[1].lower(), bool(match[2])) if match else (None, False)


def trigger_event(sql):
    """Returns the event of a simple write, such as `INSERT ON t`, or else None."""
    write = WRITE.match(sql)
    return write and f"{write['update'] or write['delete'] or 'INSERT'} ON {write['table']}"


def is_excluded(sql):
    """Whether the statement cannot be compared on any API."""
    is_other_pragma = verb(sql) == "pragma" and pragma(sql)[0] not in COMPARED_PRAGMAS
    return is_other_pragma or bool(EXCLUDED.search(sql))


def needs_connection(sql, in_transaction):
    """Whether the statement relies on a lasting connection, which rqlite's API does not have."""
    if re.search(r"(?i)changes\s*\(|last_insert_rowid", sql):
        return True
    name, _ = pragma(sql)
    return in_transaction and name in CONNECTION_PRAGMAS and name != "defer_foreign_keys"
