import sqlalchemy as sa
from alembic import op

revision = "step2"
down_revision = "step1"


def upgrade():
    with op.batch_alter_table("authors") as batch:
        batch.alter_column("likes", type_=sa.Text, server_default="0")
