//! Draws the result of `EXPLAIN QUERY PLAN` as a tree, as `sqlite3` does.

use std::collections::HashMap;
use std::fmt::{self, Display, Formatter};

use serde_json::Value;

use super::screen::{visible, wrap};

/// A query plan.
pub(super) struct Plan<'a> {
    /// Rows of `id`, `parent`, `notused` and `detail`. SQLite lists them depth first.
    pub(super) steps: &'a [Value],
    pub(super) width: usize,
}

impl Display for Plan<'_> {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        let last_child: HashMap<_, _> =
            self.steps.iter().map(|step| (&step[1], &step[0])).collect();
        let mut indents: HashMap<&Value, String> = HashMap::new();
        out.write_str("QUERY PLAN\n")?;
        for step in self.steps {
            let id = &step[0];
            let parent = &step[1];
            let indent = indents.get(parent).map_or("", String::as_str);
            let [branch, below] = if last_child[parent] == id {
                ["`--", "   "]
            } else {
                ["|--", "|  "]
            }
            .map(|lines| format!("{indent}{lines}"));
            let detail = visible(step[3].as_str().unwrap_or_default());
            wrap(out, &detail, self.width, [&branch, &below])?;
            indents.insert(id, below);
        }
        Ok(())
    }
}
