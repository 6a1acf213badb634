/* An SQLite extension whose function malform() makes the schema unreadable, which SQL cannot. */
#include "sqlite3ext.h"
SQLITE_EXTENSION_INIT1

static void malform(sqlite3_context *context, int count, sqlite3_value **values) {
    sqlite3 *db = sqlite3_context_db_handle(context);
    (void)count;
    (void)values;
    sqlite3_db_config(db, SQLITE_DBCONFIG_WRITABLE_SCHEMA, 1, (int *)0);
    /* Creating the view changes the schema cookie, so that all connections notice. */
    int code = sqlite3_exec(db,
        "CREATE VIEW broken AS SELECT 1;"
        "UPDATE sqlite_schema SET sql = 'CREATE VIEW broken AS' WHERE name = 'broken'", 0, 0, 0);
    sqlite3_db_config(db, SQLITE_DBCONFIG_WRITABLE_SCHEMA, 0, (int *)0);
    if (code != SQLITE_OK) {
        sqlite3_result_error_code(context, code);
    }
}

int sqlite3_extension_init(sqlite3 *db, char **error, const sqlite3_api_routines *api) {
    (void)error;
    SQLITE_EXTENSION_INIT2(api);
    return sqlite3_create_function(db, "malform", 0, SQLITE_UTF8, 0, malform, 0, 0);
}
