"""Selects the tests. Those that need multiple schemas or per-connection state are excluded."""

import os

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


class Libsql(Requirements):
    """Also enables the tests of SQLite's optional features, which the suite skips by default."""

    def get_order_by_collation(self, config):
        return "NOCASE"


for _name in """
    check_constraint_reflection computed_columns computed_columns_reflect_persisted
    computed_columns_stored computed_columns_virtual ctes date_historic datetime_historic
    datetime_literals dbapi_lastrowid expression_server_defaults
    fk_constraint_option_reflection_ondelete_noaction fk_constraint_option_reflection_ondelete_restrict
    fk_constraint_option_reflection_onupdate_restrict foreign_key_constraint_name_reflection
    foreign_key_constraint_option_reflection_ondelete foreign_key_constraint_option_reflection_onupdate
    index_ddl_if_exists indexes_with_expressions inline_check_constraint_reflection json_type
    nvarchar_types percent_schema_names reflect_table_options reflects_pk_names server_defaults
    supports_bitwise_and supports_bitwise_not supports_bitwise_or supports_bitwise_shift
    table_ddl_if_exists tuple_in update_from views window_functions
""".split():
    setattr(Libsql, _name, property(lambda self: exclusions.open()))
for _name in (
    "implicitly_named_constraints",
    "parens_in_union_contained_select_w_limit_offset",
    "parens_in_union_contained_select_wo_limit_offset",
):
    setattr(Libsql, _name, property(lambda self: exclusions.closed()))

if os.environ["DIALECT"] == "sqlite+libsql":
    Requirements = Libsql
