import sqlalchemy as sa
from alembic import op

revision = "step3"
down_revision = "step2"


def upgrade():
    with op.batch_alter_table("posts") as batch:
        batch.alter_column("title", nullable=False)
    with op.batch_alter_table("authors") as batch:
        batch.drop_column("city")
