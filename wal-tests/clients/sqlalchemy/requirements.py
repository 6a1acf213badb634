"""Excludes the tests that need multiple schemas or per-connection state."""

from sqlalchemy.testing import exclusions
from sqlalchemy.testing.requirements import SuiteRequirements


class Requirements(SuiteRequirements):
    pass


for _name in (
    "cross_schema_fk_reflection",
    "has_temp_table",
    "implicit_default_schema",
    "parens_in_union_selects_w_limit_offset",
    "parens_in_union_selects_wo_limit_offset",
    "schemas",
    "temp_table_names",
    "temp_table_reflect_indexes",
    "temp_table_reflection",
    "temporary_tables",
    "temporary_views",
):
    setattr(Requirements, _name, property(lambda self: exclusions.closed()))
