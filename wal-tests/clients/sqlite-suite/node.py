"""A client of one Wallaby node, for libSQL's protocol and for rqlite's API."""

import base64
import http.client
import json

from results import Result

TIMEOUT_SECONDS = 40


class TransportError(Exception):
    """The node did not respond, or it rejected a whole request."""


class Node:
    """An HTTP connection, and at most one libSQL stream."""

    def __init__(self, address):
        self._http = http.client.HTTPConnection(address, timeout=TIMEOUT_SECONDS)
        self._baton = None

    def enable_capture(self):
        self._post("/db/changes/enable", {})

    def load(self, file):
        """Replaces the database."""
        response = self._post("/db/load", file)
        if any("error" in result for result in response.get("results", []) + [response]):
            raise TransportError(f"/db/load: {response}")

    def close_stream(self):
        """Ends the stream, so that the next statement starts a new one."""
        if self._baton:
            self._pipeline({"type": "close"})
        self._baton = None

    def run_on_stream(self, statements):
        """Runs statements in one request of libSQL's protocol, and returns their results."""
        steps = [{"stmt": {"sql": sql}} for sql in statements]
        if len(steps) == 1:
            outcome = self._pipeline({"type": "execute", **steps[0]})
        else:
            outcome = self._pipeline({"type": "batch", "batch": {"steps": steps}})
        if "error" in outcome:
            return [libsql_result(None, outcome["error"])] * len(steps)
        result = outcome["response"]["result"]
        if len(steps) == 1:
            return [libsql_result(result, None)]
        return list(map(libsql_result, result["step_results"], result["step_errors"]))

    def run_as_request(self, statements):
        """Runs statements in one request of rqlite's API, and returns their results."""
        response = self._post("/db/request?raw_values", statements)
        return list(map(rqlite_result, response.get("results") or [response] * len(statements)))

    def _pipeline(self, request):
        response = self._post("/v3/pipeline", {"baton": self._baton, "requests": [request]})
        self._baton = response["baton"]
        return response["results"][0]

    def _post(self, path, body):
        content_type = "application/octet-stream"
        if not isinstance(body, bytes):
            content_type, body = "application/json", json.dumps(body).encode()
        try:
            self._http.request("POST", path, body, {"Content-Type": content_type})
            response = self._http.getresponse()
            text = response.read()
        except (OSError, http.client.HTTPException) as error:
            raise TransportError(f"{path}: {error!r}") from error
        if response.status != 200:
            raise TransportError(f"{path}: status {response.status}: {text[:300]}")
        return json.loads(text)


def libsql_result(result, error):
    if not result:
        return Result(error["message"], error.get("code")) if error else Result("skipped")
    return Result(
        columns=[column["name"] for column in result["cols"]],
        rows=[[libsql_value(cell) for cell in row] for row in result["rows"]],
        changes=result["affected_row_count"],
        rowid=int(result["last_insert_rowid"] or 0),
    )


def libsql_value(cell):
    value = cell.get("value")
    if cell["type"] == "blob":
        return base64.b64decode(cell["base64"] + "==")
    if cell["type"] == "integer":
        return int(value)
    if cell["type"] == "float" and value is not None:
        return float(value)
    return value


def rqlite_result(result):
    if "columns" in result:
        return Result(result.get("error"), columns=result["columns"], rows=result.get("values", []))
    return Result(
        result.get("error"),
        rows=result.get("values", []),
        changes=result.get("rows_affected", 0),
        rowid=result.get("last_insert_id", 0),
    )
