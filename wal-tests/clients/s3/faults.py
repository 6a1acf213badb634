"""moto's S3 with faults, behind TLS: `faults.py PORT SEED PERCENT COUNT CERTIFICATE KEY`. The
file COUNT says how many there were. There is a bucket called `bucket`.

throttled   503, and nothing is done
lost        it is done, and the answer is 500: whoever asks again has it done twice
cut         it is done, and half of the answer arrives
late        it is done after a moment
disordered  a listing in another order

Below `away/` there is one fault only: the second part of an object is throttled a dozen times.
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
        self.absence = iter(["throttled"] * 12)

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
            fault = next(self.absence, None) if "partNumber=2" in query else None
        else:
            fault = self.draw("list-type" in query)
        if fault == "throttled":
            environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
            start_response("503 Slow Down", [])
            return [b"<Error><Code>SlowDown</Code></Error>"]
        if fault == "late":
            time.sleep(0.05)
        answer = []
        body = b"".join(self.store(environ, lambda *head, **_: answer.append(head)))
        if fault == "lost":
            start_response("500 Internal Server Error", [])
            return [b"<Error><Code>InternalError</Code></Error>"]
        if fault == "disordered":
            entries = re.findall(rb"<Contents>.*?</Contents>", body, re.DOTALL)
            shuffled = self.random.sample(entries, len(entries))
            body = re.sub(rb"<Contents>.*?</Contents>", lambda _: shuffled.pop(), body, flags=re.DOTALL)
        start_response(*answer[0][:2])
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
