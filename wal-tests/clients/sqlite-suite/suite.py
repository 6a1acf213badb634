"""SQLite's test files, and the statements in them."""

import collections
import hashlib
import pathlib
import re
import subprocess
import zlib

import apsw

# Most of these files test faults, file formats, speed or other programs, and not SQL.
SKIPPED_FILES = re.compile(
    "malloc|fault|ioerr|corrupt|crash|fuzz|thread|speed|big|soak"
    "|^rbu|^session|^recover|^shell|^wal|^pager|^like3$|^fts4content$"
)

TOKEN = re.compile(
    r"""
      --[^\n]* | /\*.*?(?:\*/|$)                # A comment
    | '(?:[^']|'')*'                            # A string
    | "(?:[^"]|"")*" | `[^`]*` | \[[^\]]*\]     # A quoted name
    | [$:@](?:::)?[A-Za-z_]\w* | \?\d*          # A parameter
    | \w+ | .
    """,
    re.DOTALL | re.VERBOSE,
)
CURRENT_TIME = ("'now'", "current_timestamp", "current_date", "current_time")

EXTRACTION_SECONDS_MAX = 5
BLOCK_CHARACTERS_MAX = 100_000


def shuffled_files(source, seed):
    """Returns the usable test files in SQLite's source tree, in an order that the seed decides."""

    def position(path):
        return hashlib.sha256(f"{seed} {path.relative_to(source)}".encode()).digest()

    paths = (path for path in source.rglob("*.test") if not SKIPPED_FILES.search(path.stem))
    return sorted(paths, key=position)


def events(path):
    """Returns what a test file does: "reset", "reopen", "dropall", or a list of statements."""
    found = []
    repetitions = collections.Counter()
    for kind, *fields in extract(path):
        if kind != "sql":
            if found[-1:] != [kind]:
                found.append(kind)
            continue
        # Loops are cut short. A short block, such as COMMIT, also recurs outside of loops.
        block = fields[0]
        shape = re.sub(r"'[^']*'|\d+", "", block)
        repetitions[shape] += 1
        repetitions_max = 200 if len(shape.strip()) < 25 else 25
        if repetitions[shape] <= repetitions_max and sum(map(len, fields)) < BLOCK_CHARACTERS_MAX:
            variables = dict(zip(fields[1::2], fields[2::2]))
            found.append(list(split(block, variables)))
    return found


def extract(path):
    """Runs extract.tcl, and yields the decoded words of each line that it prints."""
    command = ["tclsh", pathlib.Path(__file__).with_name("extract.tcl"), path]
    try:
        output = subprocess.run(command, capture_output=True, timeout=EXTRACTION_SECONDS_MAX).stdout
    except subprocess.TimeoutExpired as timeout:
        output = timeout.stdout or b""
    # The text after the last newline is an incomplete line.
    for line in output.decode().split("\n")[:-1]:
        kind, *fields = line.split()
        yield [kind] + [bytes.fromhex(field[1:]).decode(errors="replace") for field in fields]


def split(block, variables):
    """Yields the statements of a block, without parameters and with repeatable results."""
    statement = ""
    for token in TOKEN.findall(block) + [";"]:
        if token[0] in "$:@?" and token not in ("$", ":", "@"):
            token = literal(variables.get(token[1:]))
        elif token.lower() in CURRENT_TIME:
            token = "'2020-02-03 04:05:06'"
        elif not statement and (token.isspace() or token[:2] in ("--", "/*") or token == ";"):
            continue
        statement += token
        if token == ";" and "\0" not in statement and apsw.complete(statement):
            yield rewrite(statement[:-1].rstrip(), zlib.crc32(block.encode()))
            statement = ""


def literal(value):
    """Returns the SQL for the value of a Tcl variable, which has no type."""
    if value is None:
        return "NULL"
    if re.fullmatch(r"-?\d{1,18}(\.\d+)?", value):
        return value
    return "'" + value.replace("'", "''") + "'"


def rewrite(sql, number):
    """Replaces random values with constants, and temporary objects with permanent ones."""
    sql = re.sub(r"(?i)\brandom\(\s*\)", lambda call: str(number + call.start()), sql)
    sql = re.sub(r"(?i)\brandomblob\b", "zeroblob", sql)
    return re.sub(r"(?i)^create\s+temp(orary)?\b", "CREATE", sql)
