//! Expands environment variables in configuration text.

/// The forms of variable reference that a configuration accepts.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Syntax {
    /// `${NAME}` only; any other `$` is literal. Used by `--disco-config`.
    Braced,
    /// `${NAME}` and `$NAME`, like Go's `os.ExpandEnv`, except that a `$` without a name is
    /// dropped. Used by the files of `--auto-backup` and `--auto-restore`.
    Shell,
}

/// Replaces each variable reference in `text` with its value in the process environment.
///
/// `unset` supplies the text for each variable that is not set or is not valid UTF-8.
pub fn expand(text: &str, syntax: Syntax, unset: impl Fn(&str) -> String) -> String {
    expand_with(text, syntax, |name| {
        std::env::var(name).unwrap_or_else(|_| unset(name))
    })
}

fn expand_with(text: &str, syntax: Syntax, mut lookup: impl FnMut(&str) -> String) -> String {
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let mut expanded = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('$') {
        expanded.push_str(before);
        let braced = after
            .strip_prefix('{')
            .and_then(|rest| rest.split_once('}'));
        let (value, remainder) = match (braced, syntax) {
            (Some((name, remainder)), _) => (lookup(name), remainder),
            (None, Syntax::Braced) => ("$".to_owned(), after),
            (None, Syntax::Shell) => {
                let end = after.find(|c| !is_name_char(c)).unwrap_or(after.len());
                (lookup(&after[..end]), &after[end..])
            }
        };
        expanded.push_str(&value);
        rest = remainder;
    }
    expanded + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expands_references_of_each_syntax() {
        let lookup = |name: &str| if name == "A" { "one" } else { "" }.to_owned();
        for (text, braced, shell) in [
            ("${A}", "one", "one"),
            ("x${A}y${A}", "xoneyone", "xoneyone"),
            ("${B}!", "!", "!"),
            ("$A ${A", "$A ${A", "one {A"),
            ("$A_B.$A", "$A_B.$A", ".one"),
            ("plain", "plain", "plain"),
        ] {
            assert_eq!(expand_with(text, Syntax::Braced, lookup), braced);
            assert_eq!(expand_with(text, Syntax::Shell, lookup), shell);
        }
    }
}
