"""Sends messages to Mailpit and checks that it stored them: python mail.py SMTP_PORT HTTP_PORT

A message that is not accepted is sent again, as a mail server would do. Duplicates are therefore
allowed, but losses are not.
"""

import json
import smtplib
import sys
import time
import urllib.request

MAILS = 400
TIMEOUT = 60

smtp, http = (int(port) for port in sys.argv[1:])


def send(number):
    text = f"Subject: number {number}\r\nMessage-ID: <{number}@example.org>\r\n\r\nmail {number}\r\n"
    with smtplib.SMTP("127.0.0.1", smtp, timeout=TIMEOUT) as server:
        server.sendmail("fiona@example.org", ["declan@example.org"], text)


def stored():
    subjects, start = [], 0
    while True:
        url = f"http://127.0.0.1:{http}/api/v1/messages?limit=100&start={start}"
        page = json.load(urllib.request.urlopen(url, timeout=TIMEOUT))["messages"]
        if not page:
            return subjects
        subjects += [mail["Subject"] for mail in page]
        start += len(page)


sent_again = 0
for number in range(MAILS):
    deadline = time.monotonic() + TIMEOUT
    while True:
        try:
            send(number)
            break
        except (OSError, smtplib.SMTPException):
            if time.monotonic() > deadline:
                raise
            sent_again += 1
            time.sleep(0.1)
found = stored()
missing = {f"number {number}" for number in range(MAILS)} - set(found)
if missing or len(found) > MAILS + sent_again:
    sys.exit(f"{len(found)} mails, {sent_again} sent again, missing: {sorted(missing)}")
print(f"ok: {MAILS} mails kept, {sent_again} sent again")
