"""Confirms the client defects that the SQLAlchemy guide describes: python defects.py HOST:PORT

A failure after a client upgrade means that the guide needs an update.
"""

import sys

import libsql
import pytest
from sqlalchemy import LargeBinary, NullPool, create_engine, literal, select

db = libsql.connect(f"http://{sys.argv[1]}")
engine = create_engine(f"sqlite+libsql://{sys.argv[1]}", poolclass=NullPool)


def scalar(sql, *parameters):
    return db.execute(sql, parameters).fetchone()[0]


db.cursor().executescript("""
    CREATE TABLE parents (id INTEGER PRIMARY KEY, value INTEGER);
    INSERT INTO parents VALUES (1, 0);
""")

# With the default configuration, reads are outside the transaction and an update is lost.
with engine.connect() as one, engine.connect() as other:
    values = [it.exec_driver_sql("SELECT value FROM parents").scalar() for it in (one, other)]
    for connection, value in zip((one, other), values):
        connection.exec_driver_sql("UPDATE parents SET value = ?", (value + 1,))
        connection.commit()
assert scalar("SELECT value FROM parents") == 1

# The stream is closed after a lone PRAGMA and after a first SAVEPOINT.
db.execute("PRAGMA foreign_keys = OFF")
assert scalar("PRAGMA foreign_keys") == 1
with engine.connect() as connection, pytest.raises(ValueError, match="no such savepoint"):
    connection.begin_nested().commit()

# Errors are not DB-API exceptions, so SQLAlchemy does not raise IntegrityError.
with pytest.raises(ValueError, match="UNIQUE constraint failed"), engine.begin() as connection:
    connection.exec_driver_sql("INSERT INTO parents VALUES (1, 0)")

# The driver lacks Binary, which LargeBinary needs. The guide's remedy adds it.
blob = select(literal(b"\0", LargeBinary))
with engine.connect() as connection:
    assert not hasattr(engine.dialect.dbapi, "Binary")
    engine.dialect.dbapi.Binary = bytes
    assert connection.scalar(blob) == b"\0"

# Integer parameters beyond 32 bits are sent as floating-point numbers.
assert scalar("SELECT typeof(?)", 2**31) == "real"
assert scalar("SELECT CAST(? AS INTEGER)", 2**53 + 1) == 2**53
assert scalar("SELECT CAST(? AS INTEGER)", str(2**53 + 1)) == 2**53 + 1

# The protocol has no notation for infinity that the driver accepts.
with pytest.raises(ValueError, match="out of range"):
    scalar("SELECT 1e999")

# The connection's executescript ignores errors.
db.executescript("INSERT INTO parents VALUES (1, 0)")
with pytest.raises(ValueError, match="UNIQUE constraint failed"):
    db.cursor().executescript("INSERT INTO parents VALUES (1, 0)")
