/* SQLite's unmodified source, and the one function that its API lacks. */

#include "sqlite3.c"

/*
 * Lets the planner turn the prefix of a pattern into a range of an index, for a registered function
 * whose user data starts with its three wildcard characters. SQLite does that only for its own LIKE
 * and GLOB, which cannot be interrupted.
 */
int wallaby_mark_like(sqlite3 *db, const char *name, int arguments, int is_case_sensitive) {
    FuncDef *function = sqlite3FindFunction(db, name, arguments, SQLITE_UTF8, 0);
    /* All connections share the built-in functions. */
    if (function == 0 || (function->funcFlags & SQLITE_FUNC_BUILTIN) != 0) {
        return SQLITE_MISUSE;
    }
    function->funcFlags |= SQLITE_FUNC_LIKE | (is_case_sensitive ? SQLITE_FUNC_CASE : 0);
    return SQLITE_OK;
}
