"""Concurrent transactions through libSQL's Python clients, as ../README.md specifies:
python workload.py libsql|sqlalchemy|sqlalchemy-threads|sqlalchemy-async URL...

The drivers hold the global interpreter lock while they wait for a response, so a thread that waits
for the write lock would block the thread that holds it. The workers are therefore processes, or
threads that share a pool of one connection. The async engine has another driver, and its workers
are tasks of one event loop.
"""

import asyncio
import itertools
import os
import sqlite3
import sys
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import contextmanager

import aiosqlite
import libsql
from sqlalchemy import ForeignKey, QueuePool, create_engine, event
from sqlalchemy.exc import IntegrityError, OperationalError
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship, sessionmaker
from turso_serverless import connection as turso

WORKERS = 8
FINAL_ROUNDS = 5
TOKEN = os.environ["WALLABY_TOKEN"]
# libSQL's drivers raise ValueError for every failure.
FAILURES = (ValueError, IntegrityError, OperationalError)


class Rollback(Exception):
    """Rolls back a transaction or a savepoint on purpose."""


@contextmanager
def violates(constraint):
    """Expects a constraint error. Any other error fails the transaction."""
    try:
        yield
    except (ValueError, IntegrityError) as error:
        if f"{constraint} constraint failed" not in str(error):
            raise
    else:
        raise AssertionError(f"the {constraint} constraint was not enforced")


class Libsql:
    """Transactions on one DB-API connection."""

    def __init__(self, url):
        self.db = libsql.connect(url, auth_token=TOKEN)

    def run(self, kind, name):
        # Sends nothing, unless the last rollback failed because the node was down.
        self.db.rollback()
        try:
            getattr(self, kind)(name)
            self.db.commit()
        except Exception:
            self.db.rollback()
            raise

    def insert(self, name):
        author = self.db.execute("INSERT INTO authors (name) VALUES (?)", (name,)).lastrowid
        self.add_posts(author, name)

    def add_posts(self, author, name):
        self.db.executemany("INSERT INTO posts (author_id, title) VALUES (?, ?)", [(author, name)] * 2)

    def nested(self, name):
        sql = "INSERT INTO authors (name) VALUES (?) RETURNING id"
        self.add_posts(self.db.execute(sql, (name,)).fetchone()[0], name)

    def increment(self, name):
        self.db.execute("BEGIN")
        (value,) = self.db.execute("SELECT value FROM counters").fetchone()
        self.insert(name)
        self.db.execute("UPDATE counters SET value = ?", (value + 1,))

    def savepoint(self, name):
        self.insert(name)
        self.db.execute("SAVEPOINT inner_work")
        self.insert(f"{name}-undone")
        self.db.execute("ROLLBACK TO inner_work")

    def constraint(self, name):
        self.insert(name)
        with violates("UNIQUE"):
            self.insert(name)
        with violates("FOREIGN KEY"):
            self.add_posts(-1, name)

    def rollback(self, name):
        self.insert(name)
        raise Rollback


class Base(DeclarativeBase):
    id: Mapped[int] = mapped_column(primary_key=True)


class Author(Base):
    __tablename__ = "authors"
    name: Mapped[str]
    posts: Mapped[list["Post"]] = relationship()


class Post(Base):
    __tablename__ = "posts"
    author_id: Mapped[int] = mapped_column(ForeignKey("authors.id"))
    title: Mapped[str]


class Counter(Base):
    __tablename__ = "counters"
    value: Mapped[int]


class Alchemy:
    """Transactions of the ORM, on an engine that is configured as in the manual."""

    def __init__(self, url):
        engine = create_engine(
            url.replace("http:", "sqlite+libsql:"),
            connect_args={"auth_token": TOKEN},
            poolclass=QueuePool,
            pool_size=1,
            max_overflow=0,
            pool_timeout=300,
        )
        event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
        self.sessions = sessionmaker(engine)

    def run(self, kind, name):
        with self.sessions.begin() as session:
            getattr(self, kind)(session, name)

    def insert(self, session, name):
        author = Author(name=name)
        session.add(author)
        session.flush()
        session.add_all(Post(author_id=author.id, title=name) for _ in range(2))

    def nested(self, session, name):
        session.add(Author(name=name, posts=[Post(title=name), Post(title=name)]))
        session.flush()

    def increment(self, session, name):
        session.get(Counter, 1).value += 1
        self.nested(session, name)

    def savepoint(self, session, name):
        try:
            with session.begin_nested():
                self.nested(session, f"{name}-undone")
                raise Rollback
        except Rollback:
            pass
        with session.begin_nested():
            self.nested(session, name)

    def constraint(self, session, name):
        self.nested(session, name)
        with violates("UNIQUE"), session.begin_nested():
            self.nested(session, name)
        with violates("FOREIGN KEY"), session.begin_nested():
            session.add_all(Post(author_id=-1, title=name) for _ in range(2))

    def rollback(self, session, name):
        self.nested(session, name)
        raise Rollback


class AsyncAlchemy(Alchemy):
    """The same transactions as tasks of an event loop, on the manual's async engine."""

    def __init__(self, url, loop):
        turso.Connection.create_function = lambda *args, **kwargs: None
        turso.IntegrityError = sqlite3.IntegrityError
        turso.OperationalError = sqlite3.OperationalError

        def connect():
            return turso.connect(url, auth_token=TOKEN, isolation_level=None)

        self.loop = loop
        self.engine = create_async_engine(
            "sqlite+aiosqlite:///remote",
            async_creator=lambda: aiosqlite.Connection(connect, iter_chunk_size=64),
        )
        event.listen(self.engine.sync_engine, "begin", lambda it: it.exec_driver_sql("BEGIN"))
        self.sessions = async_sessionmaker(self.engine)

    def run(self, kind, name):
        asyncio.run_coroutine_threadsafe(self.run_task(kind, name), self.loop).result()

    async def run_task(self, kind, name):
        async with self.sessions.begin() as session:
            await session.run_sync(getattr(self, kind), name)


def report(line):
    """Prints a line with one system call, so that the workers' lines do not interleave."""
    os.write(1, (" ".join(line.split()) + "\n").encode())


def first_failure(error):
    """The error that decides the outcome, and not that of the rollback that followed it."""
    cause = error.__context__
    is_failure = isinstance(cause, FAILURES) and "constraint failed" not in str(cause)
    return first_failure(cause) if is_failure else error


def run_round(client, suffix):
    """Returns whether no transaction failed."""
    is_clean = True
    for kind in ("insert", "nested", "increment", "savepoint", "constraint", "rollback"):
        name = f"{kind}-{suffix}"
        try:
            client.run(kind, name)
            report(f"committed {name}")
        except Rollback:
            report(f"rolled-back {name}")
        except FAILURES as error:
            report(f"failed {name} {first_failure(error)}")
            is_clean = False
            time.sleep(0.1)
    return is_clean


def work(client, worker):
    suffixes = (f"{worker}-{number}" for number in itertools.count())
    while os.path.exists(os.environ["WALLABY_FAULTS"]):
        run_round(client, next(suffixes))
    for _ in range(FINAL_ROUNDS):
        assert run_round(client, next(suffixes)), "a transaction failed without a fault"


def connect_and_work(connect, url, worker):
    work(connect(url), worker)


async def work_in_tasks(urls):
    """Each thread only submits its worker's transactions to this loop, and reports them."""
    loop = asyncio.get_running_loop()
    clients = [AsyncAlchemy(url, loop) for url in urls]
    workers = zip(itertools.cycle(clients), range(WORKERS))
    with ThreadPoolExecutor(WORKERS) as pool:
        running = [loop.run_in_executor(pool, work, *worker) for worker in workers]
        await asyncio.wait(running)
    for client in clients:
        await client.engine.dispose()
    await asyncio.gather(*running)


def main(mode, *urls):
    if mode == "sqlalchemy-async":
        asyncio.run(work_in_tasks(urls))
    elif mode == "sqlalchemy-threads":
        # One engine for the process: a second one would be a second connection.
        with ThreadPoolExecutor(WORKERS) as pool:
            list(pool.map(work, itertools.repeat(Alchemy(urls[0])), range(WORKERS)))
    else:
        connect = itertools.repeat({"libsql": Libsql, "sqlalchemy": Alchemy}[mode])
        with ProcessPoolExecutor(WORKERS) as pool:
            list(pool.map(connect_and_work, connect, itertools.cycle(urls), range(WORKERS)))


if __name__ == "__main__":
    main(*sys.argv[1:])
