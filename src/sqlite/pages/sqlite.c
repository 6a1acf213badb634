/* SQLite's unmodified source, and the few functions that its API lacks. */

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

typedef void (*wallaby_function)(sqlite3_context *, int, sqlite3_value **);

/* A scalar function that has been replaced. */
struct wallaby_original {
    wallaby_function call;
    void *user_data;
};

/*
 * Replaces a scalar function with `wrapper`, which gets the same flags, and can pass its calls on
 * to `original`. Like sqlite3_create_function_v2, it destroys the user data if it fails.
 */
int wallaby_wrap_function(sqlite3 *db, const char *name, int arguments, wallaby_function wrapper,
                          void *user_data, void (*destroy)(void *),
                          struct wallaby_original *original) {
    FuncDef *function = sqlite3FindFunction(db, name, arguments, SQLITE_UTF8, 0);
    /* The replacement would destroy the user data of a function that has a destructor. */
    if (function == 0 || ((function->funcFlags & SQLITE_FUNC_BUILTIN) == 0 &&
                          function->u.pDestructor != 0)) {
        destroy(user_data);
        return SQLITE_MISUSE;
    }
    u32 flags = function->funcFlags & ~SQLITE_FUNC_BUILTIN;
    original->call = function->xSFunc;
    original->user_data = function->pUserData;
    int code = sqlite3_create_function_v2(db, name, arguments, SQLITE_UTF8, user_data, wrapper, 0,
                                          0, destroy);
    if (code == SQLITE_OK) {
        sqlite3FindFunction(db, name, arguments, SQLITE_UTF8, 0)->funcFlags = flags;
    }
    return code;
}

/* Passes the running call of a wrapper on. */
void wallaby_call_original(const struct wallaby_original *original, sqlite3_context *context,
                           int count, sqlite3_value **arguments) {
    void *own = context->pFunc->pUserData;
    context->pFunc->pUserData = original->user_data;
    original->call(context, count, arguments);
    context->pFunc->pUserData = own;
}

static int wallaby_demote_instructions(VdbeOp *instructions, int count) {
    int has_rollback = 0;
    for (VdbeOp *it = instructions; it < instructions + count; it++) {
        if ((it->opcode == OP_Halt || it->opcode == OP_HaltIfNull) && it->p2 == OE_Rollback) {
            it->p2 = OE_Abort;
            has_rollback = 1;
        } else if (it->opcode == OP_VUpdate && it->p5 == OE_Rollback) {
            it->p5 = OE_Abort;
            has_rollback = 1;
        }
    }
    return has_rollback;
}

/*
 * Makes a compiled statement and its triggers resolve conflicts with ABORT in place of ROLLBACK.
 * Returns whether that has changed anything.
 */
int wallaby_demote_rollback(sqlite3_stmt *statement) {
    Vdbe *program = (Vdbe *)statement;
    /* The first step would replace an expired program. It also reports a failure to do so. */
    if (program->expired && sqlite3Reprepare(program) != SQLITE_OK) {
        return 0;
    }
    int has_rollback = wallaby_demote_instructions(program->aOp, program->nOp);
    for (SubProgram *trigger = program->pProgram; trigger != 0; trigger = trigger->pNext) {
        has_rollback |= wallaby_demote_instructions(trigger->aOp, trigger->nOp);
    }
    /* ABORT undoes the statement from its journal. */
    program->usesStmtJournal |= has_rollback;
    return has_rollback;
}

/*
 * Discards the temporary database. A change of `PRAGMA temp_store` does that too, but also makes
 * SQLite parse the main schema again.
 */
int wallaby_discard_temporary(sqlite3 *db) {
    Btree *temporary = db->aDb[1].pBt;
    if (temporary == 0) {
        return SQLITE_OK;
    }
    if (!db->autoCommit || db->nVdbeActive > 0) {
        return SQLITE_MISUSE;
    }
    sqlite3BtreeClose(temporary);
    db->aDb[1].pBt = 0;
    sqlite3ResetOneSchema(db, 1, 0);
    sqlite3VtabUnlockList(db);
    sqlite3ExpirePreparedStatements(db, 0);
    return SQLITE_OK;
}

/*
 * Whether deferred foreign keys keep the transaction from committing. SQLITE_DBSTATUS_DEFERRED_FKS
 * misses a negative count, which results when a new row is the parent of earlier orphans.
 * Unlike COMMIT, this tests each count: +1 and -1 would affect the next request of the batch.
 */
int wallaby_has_deferred_violations(sqlite3 *db) {
    return db->nDeferredCons != 0 || db->nDeferredImmCons != 0;
}

/* Sets the size of the page cache. `PRAGMA cache_size` also sets that of each buffer of a sort. */
void wallaby_set_page_cache(sqlite3 *db, int kib) {
    sqlite3BtreeSetCacheSize(db->aDb[0].pBt, -kib);
}

/* Returns the length of the token with which `sql` starts, and whether the parser skips it. */
i64 wallaby_token(const unsigned char *sql, int *is_blank) {
    int type;
    i64 bytes = sqlite3GetToken(sql, &type);
    *is_blank = type == TK_SPACE || type == TK_COMMENT;
    return bytes;
}

/* Whether a table or a view computes none of its columns, so that comparing them cannot fail. */
static int wallaby_is_plain(sqlite3 *db, const char *name, int depth) {
    Table *table = name == 0 || depth > 8 ? 0 : sqlite3FindTable(db, name, 0);
    if (table == 0 || !IsView(table)) {
        return table != 0;
    }
    Select *select = table->u.view.pSelect;
    int is_plain = select->pPrior == 0 && select->pWith == 0;
    for (int at = 0; at < select->pEList->nExpr; at++) {
        int op = select->pEList->a[at].pExpr->op;
        is_plain &= op == TK_ID || op == TK_DOT || op == TK_ASTERISK;
    }
    for (int at = 0; is_plain && at < select->pSrc->nSrc; at++) {
        is_plain = wallaby_is_plain(db, select->pSrc->a[at].zName, depth + 1);
    }
    return is_plain;
}

/* Says what a name means in the parsed schema. `sql/raw/names.rs` names the bits. */
int wallaby_table_traits(sqlite3 *db, const char *name) {
    int traits = (sqlite3HashFind(&db->aModule, name) != 0) | wallaby_is_plain(db, name, 0) << 1;
    for (int schema = 0; schema < db->nDb; schema++) {
        Table *table = sqlite3FindTable(db, name, db->aDb[schema].zDbSName);
        if (table == 0) {
            continue;
        }
        int replaces = table->iPKey >= 0 && table->keyConf == OE_Replace;
        for (Index *index = table->pIndex; index != 0; index = index->pNext) {
            replaces |= index->onError == OE_Replace;
        }
        traits |= 1 << 2 | replaces << 3 | IsVirtual(table) << 4 | (table->pTrigger != 0) << 5;
    }
    return traits;
}

/* Returns the table of an index or a trigger in the parsed main (0) or temporary (1) schema. */
const char *wallaby_table_of(sqlite3 *db, int schema, const char *name, int is_trigger) {
    Schema *objects = db->aDb[schema].pSchema;
    if (is_trigger) {
        Trigger *trigger = sqlite3HashFind(&objects->trigHash, name);
        return trigger == 0 ? 0 : trigger->table;
    }
    Index *index = sqlite3HashFind(&objects->idxHash, name);
    return index == 0 ? 0 : index->pTable->zName;
}

/* While this is on, the planner moves no condition of a statement into its views and subqueries. */
void wallaby_set_view_barrier(sqlite3 *db, int is_on) {
    u64 optimizations = OptMask(SQLITE_QueryFlattener) | OptMask(SQLITE_PushDown);
    db->dbOptFlags = is_on ? db->dbOptFlags | optimizations : db->dbOptFlags & ~optimizations;
}
