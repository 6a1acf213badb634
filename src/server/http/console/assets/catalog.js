// Schema queries. All except OBJECTS take the name of a table or view as their parameter.

import { literal } from "./values.js";

// Inserts the name as a literal, because rqlite's API would bind the name x'41' as a BLOB.
export const about = (query, name) => query.replace("?", () => literal(["text", name]));

// Omits shadow tables, which store the content of virtual tables. SQLite also lists the external
// content table of an index `f` as one, if it is named `f_content`.
export const OBJECTS = `SELECT name, replace(type, 'shadow', 'table') AS type, wr
  FROM pragma_table_list AS t
  WHERE schema = 'main' AND name NOT LIKE 'sqlite\\_%' ESCAPE '\\'
    AND (t.type <> 'shadow' OR EXISTS (SELECT 1 FROM sqlite_schema AS s
      WHERE t.name = s.name || '_content' COLLATE NOCASE
        AND replace(s.sql, ' ', '') LIKE '%content=%' || t.name || '%'))
  ORDER BY t.type = 'view', name`;

export const COLUMNS = `SELECT name, type, "notnull", dflt_value, pk, hidden
  FROM pragma_table_xinfo(?) ORDER BY cid`;

export const INDEXES = `SELECT i.name,
    (SELECT group_concat(coalesce(c.name, '(expression)') || iif(c.desc, ' DESC', ''), ', '
      ORDER BY c.seqno) FROM pragma_index_xinfo(i.name) AS c WHERE c.key),
    i."unique", i.partial, s.sql
  FROM pragma_index_list(?) AS i
  LEFT JOIN sqlite_schema AS s ON s.type = 'index' AND s.name = i.name
  ORDER BY i.name`;

// The last two columns repeat the names as JSON, and spell out a reference to the primary key.
export const FOREIGN_KEYS = `SELECT group_concat("from", ', ' ORDER BY seq), "table",
    group_concat("to", ', ' ORDER BY seq), on_delete, on_update,
    json_group_array("from"), json_group_array(coalesce("to",
      (SELECT name FROM pragma_table_info(k."table") WHERE pk = k.seq + 1)))
  FROM pragma_foreign_key_list(?) AS k GROUP BY id`;

// Includes the object's indexes and triggers. Automatic indexes have no SQL text.
export const DEFINITION = `SELECT sql FROM sqlite_schema
  WHERE tbl_name = ? AND sql IS NOT NULL ORDER BY type NOT IN ('table', 'view'), type, name`;
