//! A lightweight text-based scanner for Rust sources. It finds code, paths, functions and test
//! modules.

use std::collections::BTreeSet;

/// The folders of `src` that hold the crates, lowest first.
pub(crate) const FOLDERS: [&str; 5] = ["support", "sqlite", "replication", "server", "clients"];

/// One Rust file.
pub(crate) struct Source {
    /// Path relative to the repository root, separated by `/`.
    pub(crate) path: String,
    pub(crate) raw: String,
    /// `raw` with comments and literals replaced by spaces. Offsets and line numbers are unchanged.
    pub(crate) code: String,
    /// The offsets at which lines end.
    line_ends: Vec<usize>,
}

impl Source {
    pub(crate) fn new(path: &str, raw: &str) -> Self {
        Self {
            path: path.to_owned(),
            raw: raw.to_owned(),
            code: blank(raw),
            line_ends: raw.match_indices('\n').map(|(at, _)| at).collect(),
        }
    }

    /// `wal/page.rs` for `src/sqlite/wal/page.rs`; `None` outside of `src`.
    fn without_folder(&self) -> Option<&str> {
        let inside = self.path.strip_prefix("src/")?;
        Some(match inside.split_once('/') {
            Some((folder, rest)) if FOLDERS.contains(&folder) => rest,
            _ => inside,
        })
    }

    /// `wal` for `src/sqlite/wal/page.rs`, `main` for `src/main.rs`; `None` outside of `src`.
    pub(crate) fn layer(&self) -> Option<&str> {
        let first = self.without_folder()?.split('/').next()?;
        Some(first.trim_end_matches(".rs"))
    }

    pub(crate) fn line_at(&self, offset: usize) -> usize {
        1 + self.line_ends.partition_point(|end| *end < offset)
    }

    /// `wal::page` for `src/sqlite/wal/page.rs`, `wal` for its `lib.rs`; `None` outside of `src`.
    pub(crate) fn module(&self) -> Option<Vec<String>> {
        let inside = self.without_folder()?.strip_suffix(".rs")?;
        let mut names: Vec<String> = inside.split('/').map(str::to_owned).collect();
        names.pop_if(|last| ["lib", "main"].contains(&last.as_str()));
        Some(names)
    }

    /// Makes a path that starts with `crate`, `self` or `super` start with the crate's directory.
    pub(crate) fn resolve(&self, path: &[String]) -> Vec<String> {
        let own = self.module().unwrap_or_default();
        // `cli` is a module of the root crate; every other directory is a crate.
        let root = own.iter().take(1).filter(|name| *name != "cli");
        let root: Vec<String> = root.cloned().collect();
        let (around, rest) = match path.first().map(String::as_str) {
            Some("crate") => (root, &path[1..]),
            Some("self") => (own, &path[1..]),
            Some("super") => {
                let up = path.iter().take_while(|name| *name == "super").count();
                (own[..own.len().saturating_sub(up)].to_vec(), &path[up..])
            }
            _ => (Vec::new(), path),
        };
        [&around, rest].concat()
    }

    /// Returns the line number and segments of every path in the code, with `use` trees expanded.
    pub(crate) fn paths(&self) -> Vec<(usize, Vec<String>)> {
        self.paths_in(&self.code)
    }

    /// Like [`Self::paths`], but skips test modules.
    pub(crate) fn paths_without_tests(&self) -> Vec<(usize, Vec<String>)> {
        self.paths_in(&self.code_without_tests())
    }

    fn paths_in(&self, code: &str) -> Vec<(usize, Vec<String>)> {
        let tokens = tokens(code);
        let mut paths = Vec::new();
        let mut at = 0;
        while at < tokens.len() {
            if is_name(tokens[at].1) {
                let line = self.line_at(tokens[at].0);
                let mut found = Vec::new();
                at = expand(&tokens, at, &[], &mut found);
                paths.extend(found.into_iter().map(|path| (line, path)));
            } else {
                at += 1;
            }
        }
        paths
    }

    /// Returns the offsets of all whole-word occurrences of `word` in the code.
    pub(crate) fn words(&self, word: &str) -> Vec<usize> {
        let matches = self.code.match_indices(word).filter(|(at, _)| {
            !self.code[..*at].ends_with(is_identifier_char)
                && !self.code[at + word.len()..].starts_with(is_identifier_char)
        });
        matches.map(|(offset, _)| offset).collect()
    }

    /// Returns the code with `#[cfg(test)]` modules blanked and offsets unchanged. A file named
    /// `tests.rs` is entirely test code and yields an empty string.
    pub(crate) fn code_without_tests(&self) -> String {
        if self.path.ends_with("/tests.rs") {
            return String::new();
        }
        let mut code = self.code.clone();
        for (offset, _) in self.code.match_indices("#[cfg(test)]") {
            let after = offset + "#[cfg(test)]".len();
            if !self.code[after..].trim_start().starts_with("mod ") {
                continue;
            }
            let Some(open) = self.code[after..].find('{') else {
                continue;
            };
            let Some(body) = body_after(&self.code[after..]) else {
                continue;
            };
            let begin = after + open + 1;
            code.replace_range(begin..begin + body.len(), &spaces(body));
        }
        code
    }

    /// Returns the modules declared as `mod name;`.
    pub(crate) fn modules(&self) -> BTreeSet<String> {
        let tokens = tokens(&self.code);
        let declared = tokens
            .windows(3)
            .filter(|w| w[0].1 == "mod" && w[2].1 == ";");
        declared.map(|w| w[1].1.to_owned()).collect()
    }
}

/// Returns the text between the next `{` and its matching `}`, or `None` if a `;` comes first. A
/// `;` inside brackets, as in `[u8; 4]`, does not count.
fn body_after(code: &str) -> Option<&str> {
    let mut brackets = 0_i32;
    let mut open = None;
    let mut depth = 0_i32;
    for (offset, character) in code.char_indices() {
        match character {
            '[' | '(' if open.is_none() => brackets += 1,
            ']' | ')' if open.is_none() => brackets -= 1,
            ';' if open.is_none() && brackets == 0 => return None,
            '{' => {
                if brackets == 0 {
                    open = open.or(Some(offset + 1));
                }
                depth += 1;
            }
            '}' => {
                depth -= 1;
                if depth == 0 && brackets == 0 {
                    return Some(&code[open?..offset]);
                }
            }
            _ => {}
        }
    }
    None
}

/// Replaces every byte except newlines with a space.
fn spaces(text: &str) -> String {
    let lines = text.split('\n').map(|line| " ".repeat(line.len()));
    lines.collect::<Vec<_>>().join("\n")
}

fn is_identifier_char(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

fn is_name(token: &str) -> bool {
    token.starts_with(|c: char| c.is_alphabetic() || c == '_')
}

/// Splits code into identifiers, `::` and single characters, each with its offset.
fn tokens(code: &str) -> Vec<(usize, &str)> {
    let mut tokens = Vec::new();
    let mut at = 0;
    while let Some(first) = code[at..].chars().next() {
        let rest = &code[at..];
        let length = if is_identifier_char(first) {
            rest.find(|c| !is_identifier_char(c)).unwrap_or(rest.len())
        } else if rest.starts_with("::") {
            2
        } else {
            first.len_utf8()
        };
        if !first.is_whitespace() {
            tokens.push((at, &rest[..length]));
        }
        at += length;
    }
    tokens
}

/// Expands the path or `use` tree at token `at` into `found`. Returns the index of the next token.
fn expand(
    tokens: &[(usize, &str)],
    mut at: usize,
    prefix: &[String],
    found: &mut Vec<Vec<String>>,
) -> usize {
    let token = |at: usize| tokens.get(at).map_or("", |token| token.1);
    let mut path = prefix.to_vec();
    while is_name(token(at)) {
        path.push(token(at).to_owned());
        at += 1;
        if token(at) != "::" {
            break;
        }
        at += 1;
        if token(at) == "{" {
            at += 1;
            while !matches!(token(at), "}" | "") {
                at = expand(tokens, at, &path, found).max(at + 1);
                while !matches!(token(at), "," | "}" | "") {
                    at += 1; // `as name`
                }
                if token(at) == "," {
                    at += 1;
                }
            }
            return at + 1;
        }
    }
    found.push(path);
    at
}

/// Replaces comments, string literals and character literals with spaces.
fn blank(raw: &str) -> String {
    let mut code = String::with_capacity(raw.len());
    let mut at = 0;
    while at < raw.len() {
        // Copy up to the next byte that may start a comment or a literal.
        let plain = raw[at..]
            .bytes()
            .position(|it| matches!(it, b'/' | b'"' | b'\'' | b'b' | b'c' | b'r'));
        let plain = plain.unwrap_or(raw.len() - at);
        code.push_str(&raw[at..at + plain]);
        at += plain;
        let rest = &raw[at..];
        let in_name = code.ends_with(is_identifier_char);
        let hidden = if rest.starts_with("//") {
            rest.find('\n').unwrap_or(rest.len())
        } else if rest.starts_with("/*") {
            block_comment(rest)
        } else if rest.starts_with('"') {
            quoted(rest, '"')
        } else if rest.starts_with('\'') {
            character(rest)
        } else if !in_name {
            raw_string(rest)
        } else {
            0
        };
        if hidden == 0 {
            let Some(character) = rest.chars().next() else {
                break;
            };
            code.push(character);
            at += character.len_utf8();
        } else {
            code.push_str(&spaces(&rest[..hidden]));
            at += hidden;
        }
    }
    code
}

fn block_comment(rest: &str) -> usize {
    let mut depth = 0;
    let mut at = 0;
    while at < rest.len() {
        if rest.as_bytes()[at..].starts_with(b"/*") {
            depth += 1;
            at += 2;
        } else if rest.as_bytes()[at..].starts_with(b"*/") {
            depth -= 1;
            at += 2;
            if depth == 0 {
                return at;
            }
        } else {
            at += 1;
        }
    }
    rest.len()
}

fn quoted(rest: &str, quote: char) -> usize {
    let mut escaped = false;
    for (offset, character) in rest.char_indices().skip(1) {
        if escaped {
            escaped = false;
        } else if character == '\\' {
            escaped = true;
        } else if character == quote {
            return offset + 1;
        }
    }
    rest.len()
}

/// Returns the length of the character literal at the start of `rest`, or 0 for a lifetime.
fn character(rest: &str) -> usize {
    let mut characters = rest.chars().skip(1);
    match (characters.next(), characters.next()) {
        (Some('\\'), _) | (_, Some('\'')) => quoted(rest, '\''),
        _ => 0,
    }
}

/// Returns the length of the raw string (`r"..."`, `br#"..."#`) at the start of `rest`, or 0.
fn raw_string(rest: &str) -> usize {
    let inside = rest.trim_start_matches(['b', 'c']);
    let Some(inside) = inside.strip_prefix('r') else {
        return 0;
    };
    let unhashed = inside.trim_start_matches('#');
    let hashes = inside.len() - unhashed.len();
    if !unhashed.starts_with('"') || rest.len() - inside.len() > 2 {
        return 0;
    }
    let end = format!("\"{}", "#".repeat(hashes));
    let begin = rest.len() - unhashed.len() + 1;
    rest[begin..]
        .find(&end)
        .map_or(rest.len(), |length| begin + length + end.len())
}
