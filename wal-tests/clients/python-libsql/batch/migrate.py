"""Batch migrations with the env.py that Alembic generates: python migrate.py STEP URL"""

import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from alembic import command
from alembic.config import Config

step, url = sys.argv[1:]
url = url.replace("http:", "sqlite+libsql:").replace("file:", "sqlite:///")

with TemporaryDirectory() as project:
    command.init(Config(f"{project}/alembic.ini"), f"{project}/migrations")
    config = Config(f"{project}/alembic.ini")
    config.set_main_option("sqlalchemy.url", url)
    config.set_main_option("version_locations", str(Path(__file__).resolve().parent / "versions"))
    command.upgrade(config, f"step{step}")
