"""Runs the same statements on plain SQLite and on Wallaby, and compares the two."""

import collections

import results
from oracle import Oracle, TooCostly, empty_file
from statements import CONNECTION_PRAGMAS, is_excluded, needs_connection, pragma, verb

STATE_AFTER_FAILURE = "wrong state after a failure"
STATE_AT_END = "wrong state at the end"

COUNTERS = "SELECT changes(), total_changes(), last_insert_rowid()"
BATCH_STATEMENTS_MAX = 300
EMPTY_FILE = empty_file()

# A statement that SQLite has run, and that Wallaby has yet to run.
Pending = collections.namedtuple("Pending", "sql expected is_failed_write")


class Session:
    """A connection to each side.

    SQLite runs each statement at once. Except in the mode `stream`, Wallaby receives the statements
    of a transaction together, when SQLite has ended it.
    """

    def __init__(self, node, mode, report):
        self._node = node
        self._mode = mode
        self._is_libsql = mode != "request"
        self._report = report
        self._connect(None)

    @property
    def in_transaction(self):
        return self._oracle.in_transaction

    @property
    def is_new_database(self):
        return not self.history and not self._initial_file

    def reset(self, keep_pragmas=False):
        """Gives both sides an empty database and a new connection."""
        self._open(None, load=True, keep_pragmas=keep_pragmas)

    def reopen(self, load, keep_pragmas):
        """Gives both sides a new connection. With `load`, Wallaby also gets SQLite's database."""
        if self.in_transaction:
            self._oracle.run("ROLLBACK")
        self._open(self._oracle.file(), load, keep_pragmas)

    def run(self, sql):
        """Runs a statement unless it is excluded. Returns False if it failed on SQLite."""
        was_in_transaction = self.in_transaction
        if is_excluded(sql) or (not self._is_libsql and needs_connection(sql, was_in_transaction)):
            self._report.counts["skipped by design"] += 1
            return True
        try:
            expected = self._oracle.run(sql)
        except TooCostly:
            self._report.counts["skipped as costly"] += 1
            if self._oracle.was_write:
                self._resynchronize()
            return False
        self.history.append(sql)

        name, has_value = pragma(sql)
        if has_value and not was_in_transaction and not expected.error:
            self._remember_pragma(name, sql)
            if name in CONNECTION_PRAGMAS and not self._is_libsql:
                # A request of its own would have no effect. `_send` repeats it in later ones.
                return True

        is_commit = verb(sql) in ("commit", "end", "release")
        may_undo = was_in_transaction and (is_commit or not self.in_transaction)
        is_failed_write = bool(expected.error) and (self._oracle.was_write or may_undo)
        self._pending.append(Pending(sql, expected, is_failed_write))
        if self._mode == "stream" or not self.in_transaction:
            self._send_and_compare(was_in_transaction)
        elif len(self._pending) > BATCH_STATEMENTS_MAX:
            self.end_transaction()
        return not expected.error

    def end_transaction(self):
        """Commits an open transaction, or rolls it back if it cannot commit."""
        if self.in_transaction and not self.run("COMMIT") and self.in_transaction:
            self.run("ROLLBACK")

    def compare_final_state(self):
        """Ends any transaction, and returns whether both databases are equal."""
        self.end_transaction()
        self._report.counts["final states"] += 1
        checks = ["PRAGMA integrity_check", "PRAGMA user_version"]
        return self._compare_state(STATE_AT_END, "", checks)

    def _connect(self, file):
        self._oracle = Oracle(file, self._is_libsql)
        self._initial_file = file
        # The statements that SQLite has run on this connection.
        self.history = []
        self._pending = []
        # The most recent statement that set each pragma.
        self._pragmas = {}
        self._compares_counters = self._is_libsql

    def _open(self, file, load, keep_pragmas):
        pragmas = list(self._pragmas.values()) if keep_pragmas else []
        self._node.close_stream()
        self._connect(file)
        if load:
            self._node.load(file or EMPTY_FILE)
        for sql in pragmas:
            self.run(sql)

    def _resynchronize(self):
        """Makes both databases equal again, so that one fault is reported once."""
        self.reopen(load=True, keep_pragmas=True)

    def _remember_pragma(self, name, sql):
        if name == "defer_foreign_keys":
            # This pragma ends with the next transaction, or on rqlite's API with its request.
            if not self._is_libsql:
                self._oracle.run("PRAGMA defer_foreign_keys=0")
        elif name in CONNECTION_PRAGMAS:
            self._pragmas[name] = sql

    def _send(self, statements):
        if self._is_libsql:
            return self._node.run_on_stream(statements)
        pragmas = list(self._pragmas.values())
        return self._node.run_as_request(pragmas + statements)[len(pragmas) :]

    def _send_and_compare(self, was_in_transaction):
        batch, self._pending = self._pending, []
        actual_results = self._send([pending.sql for pending in batch])
        failed_writes = [pending.sql for pending in batch if pending.is_failed_write]
        where = "a transaction" if was_in_transaction else "autocommit"
        self._report.counts["statements"] += len(batch)
        self._report.counts[f"failing writes in {where}"] += len(failed_writes)

        is_equal = all(
            self._compare_result(pending.sql, pending.expected, actual)
            for pending, actual in zip(batch, actual_results)
        )
        if is_equal and failed_writes:
            is_equal = self._compare_state(STATE_AFTER_FAILURE, failed_writes[-1])
        if not is_equal:
            self._resynchronize()

    def _compare_result(self, sql, expected, actual):
        """Reports any difference. Returns whether the databases can still be assumed equal."""
        if bool(expected.error) != bool(actual.error):
            kind = "accepted" if expected.error else "rejected"
            self._report_difference(kind, sql, expected.error, actual.error)
            return verb(sql) in ("select", "values")
        if expected.error:
            if not results.is_same_error(expected, actual):
                errors = [(result.error, result.code) for result in (expected, actual)]
                self._report_difference("error text", sql, *errors)
        elif difference := results.difference(sql, expected, actual, self._is_libsql):
            if expected in self._repeat(self.history):
                kind, *values = difference
                self._report_difference(kind, sql, *values)
        return True

    def _compare_state(self, kind, sql, checks=()):
        """Compares the whole content and the results of `checks`. Returns whether all are equal."""
        queries = self._oracle.content_queries() + list(checks)
        *expected, expected_counters = [self._oracle.run(query) for query in queries + [COUNTERS]]
        *actual, actual_counters = self._node.run_on_stream(queries + [COUNTERS])
        for query, of_sqlite, of_wallaby in zip(queries, expected, actual):
            if results.is_same_content(of_sqlite, of_wallaby):
                continue
            if self._repeat(self.history + queries)[len(self.history) :] == expected:
                self._report_difference(
                    "integrity_check" if "integrity" in query else kind,
                    sql,
                    (query, of_sqlite.error or of_sqlite.rows),
                    of_wallaby.error or of_wallaby.rows,
                )
            return False
        if self._compares_counters and expected_counters.rows != actual_counters.rows:
            # The totals would differ for the rest of the connection.
            self._compares_counters = False
            self._report_difference("counters", sql, expected_counters.rows, actual_counters.rows)
        return True

    def _repeat(self, statements):
        """Returns the results of a second SQLite that starts from the same database.

        SQLite picks some rowids and column names at random, so a difference is reported only if
        SQLite agrees with itself.
        """
        second = Oracle(self._initial_file, self._is_libsql)
        return [second.run(sql) for sql in statements]

    def _report_difference(self, kind, sql, expected, actual):
        self._report.add_difference(kind, sql, expected, actual, self.history)
