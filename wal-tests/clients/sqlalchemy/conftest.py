"""Configures SQLAlchemy's dialect test suite to use the published rqlite dialect."""

import pytest
from sqlalchemy.dialects import registry
from sqlalchemy_rqlite.pyrqlite import dialect

for name in ("rqlite", "rqlite.pyrqlite"):
    registry.register(name, "sqlalchemy_rqlite.pyrqlite", "dialect")
pytest.register_assert_rewrite("sqlalchemy.testing.assertions")

from sqlalchemy.testing.plugin.pytestplugin import *  # noqa: E402,F401,F403


def _server_version(self, connection):
    """The dialect does not report the version, which SQLAlchemy needs to reflect schemas."""
    version = connection.exec_driver_sql("SELECT sqlite_version()").scalar()
    return tuple(int(part) for part in version.split("."))


dialect._get_server_version_info = _server_version
