"""moto's S3 server over TLS, with fault injection.

    faults.py PORT SEED PERCENT COUNT CERTIFICATE KEY

The number of injected faults is written to the file COUNT. The server has one bucket, `bucket`.

    throttled   responds with 503 without executing the request
    lost        executes the request but responds with 500, so a retry executes it twice
    cut         executes the request and sends half of the response
    late        executes the request after a short delay
    disordered  shuffles a listing

Under `away/`, the only fault is that the second part of a multipart upload is throttled 12 times.
"""

import random
import re
import socket
import sys
import threading
import time

from moto.server import DomainDispatcherApplication, create_backend_app
from werkzeug.serving import run_simple
from werkzeug.test import Client

FAULTS = ["throttled", "lost", "cut", "late", "disordered"]


class Faults:
    def __init__(self, seed, percent, count):
        self.store = DomainDispatcherApplication(create_backend_app)
        Client(self.store).put("/bucket", base_url="http://127.0.0.1")
        self.count = count
        self.random = random.Random(seed)
        self.percent = percent
        self.lock = threading.Lock()
        self.made = 0
        self.outage = iter(["throttled"] * 12)

    def draw(self, is_listing):
        with self.lock:
            if self.random.randrange(100) >= self.percent:
                return None
            self.made += 1
            with open(self.count, "w") as file:
                file.write(str(self.made))
            return self.random.choice(FAULTS if is_listing else FAULTS[:4])

    def __call__(self, environ, start_response):
        query = environ["QUERY_STRING"]
        if "/away/" in environ["PATH_INFO"]:
            fault = next(self.outage, None) if "partNumber=2" in query else None
        else:
            fault = self.draw("list-type" in query)
        if fault == "throttled":
            environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
            start_response("503 Slow Down", [])
            return [b"<Error><Code>SlowDown</Code></Error>"]
        if fault == "late":
            time.sleep(0.05)
        response = []
        body = b"".join(self.store(environ, lambda *head, **_: response.append(head)))
        if fault == "lost":
            start_response("500 Internal Server Error", [])
            return [b"<Error><Code>InternalError</Code></Error>"]
        if fault == "disordered":
            entries = re.findall(rb"<Contents>.*?</Contents>", body, re.DOTALL)
            shuffled = self.random.sample(entries, len(entries))
            body = re.sub(rb"<Contents>.*?</Contents>", lambda _: shuffled.pop(), body, flags=re.DOTALL)
        start_response(*response[0][:2])
        return self.cut(environ, body) if fault == "cut" else [body]

    @staticmethod
    def cut(environ, body):
        if body:
            yield body[: len(body) // 2]
        environ["werkzeug.socket"].shutdown(socket.SHUT_RDWR)
        yield b""


if __name__ == "__main__":
    port, seed, percent = map(int, sys.argv[1:4])
    store = Faults(seed, percent, sys.argv[4])
    run_simple("127.0.0.1", port, store, threaded=True, ssl_context=tuple(sys.argv[5:]))
