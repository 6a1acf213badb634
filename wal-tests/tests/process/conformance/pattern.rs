//! Text patterns: literal text with `<<...>>` wildcards and variables.

use std::collections::BTreeMap;

/// Variables by name: addresses, paths, and values captured from earlier responses.
pub(crate) type Variables = BTreeMap<String, String>;

/// Literal text with wildcards and variables.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Pattern {
    tokens: Vec<Token>,
}

#[derive(Clone, Debug, Eq, PartialEq)]
enum Token {
    Variable {
        name: String,
        plus: u64,
    },
    Literal(String),
    Wildcard {
        class: Class,
        above: Option<String>,
        keep: Option<String>,
    },
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Class {
    Integer,
    Number,
    Seconds,
    Span,
    Text,
    Version,
}

/// The literal characters that a pattern needs per `text` wildcard. The other classes are narrow
/// enough on their own.
const LITERAL_CHARS_MIN: usize = 8;

/// The longest message lists all endpoints.
const TEXT_CHARS_MAX: usize = 600;

impl Pattern {
    /// Parses a pattern.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let mut tokens = Vec::new();
        let mut rest = text;
        while let Some((before, after)) = rest.split_once("<<") {
            if !before.is_empty() {
                tokens.push(Token::Literal(before.to_owned()));
            }
            let (inside, after) = after.split_once(">>").ok_or("`<<` without `>>`")?;
            let token = parse_placeholder(inside)?;
            let varies = |token: &Token| matches!(token, Token::Wildcard { .. });
            if varies(&token) && tokens.last().is_some_and(varies) {
                return Err(format!("`<<{inside}>>` directly follows a wildcard"));
            }
            tokens.push(token);
            rest = after;
        }
        if !rest.is_empty() {
            tokens.push(Token::Literal(rest.to_owned()));
        }
        let pattern = Self { tokens };
        pattern.check_narrow()?;
        Ok(pattern)
    }

    fn check_narrow(&self) -> Result<(), String> {
        let texts = self.tokens.iter().filter(|token| {
            matches!(
                token,
                Token::Wildcard {
                    class: Class::Text,
                    ..
                }
            )
        });
        let literal = self.tokens.iter().map(|token| match token {
            Token::Literal(text) => text.chars().count(),
            _ => 0,
        });
        if literal.sum::<usize>() < texts.count() * LITERAL_CHARS_MIN {
            return Err("the pattern is too broad".to_owned());
        }
        Ok(())
    }

    /// Matches `text` against the pattern and returns the captured variables.
    pub(crate) fn matches(&self, text: &str, variables: &Variables) -> Result<Variables, String> {
        let mut captured = Variables::new();
        let mut rest = text;
        for token in &self.tokens {
            match token {
                Token::Literal(literal) => {
                    rest = rest.strip_prefix(literal.as_str()).ok_or("differs")?;
                }
                Token::Variable { name, plus } => {
                    let known = known(name, *plus, variables)?;
                    rest = rest.strip_prefix(known.as_str()).ok_or("differs")?;
                }
                Token::Wildcard { class, above, keep } => {
                    let (found, after) = class.take(rest)?;
                    if let Some(above) = above {
                        let least: i128 =
                            known(above, 0, variables)?.parse().map_err(|_| "number")?;
                        let found: i128 = found.parse().map_err(|_| "number")?;
                        if found <= least {
                            return Err(format!("{found} is not above {least}"));
                        }
                    }
                    if let Some(name) = keep {
                        captured.insert(name.clone(), found.to_owned());
                    }
                    rest = after;
                }
            }
        }
        if rest.is_empty() {
            Ok(captured)
        } else {
            Err("unexpected trailing text".to_owned())
        }
    }

    /// Expands the variables of a request pattern. A wildcard is an error.
    pub(crate) fn text(&self, variables: &Variables) -> Result<String, String> {
        let mut text = String::new();
        for token in &self.tokens {
            match token {
                Token::Literal(literal) => text.push_str(literal),
                Token::Variable { name, plus } => text.push_str(&known(name, *plus, variables)?),
                Token::Wildcard { class, .. } => {
                    return Err(format!("{class:?} wildcard in a request"));
                }
            }
        }
        Ok(text)
    }

    /// Renders the pattern for a message, with its variables expanded.
    pub(crate) fn shown(&self, variables: &Variables) -> String {
        let token = |token: &Token| match token {
            Token::Literal(literal) => literal.clone(),
            Token::Variable { name, plus } => {
                known(name, *plus, variables).unwrap_or_else(|error| error)
            }
            Token::Wildcard { class, above, .. } => match above {
                Some(above) => format!("<<{class:?} above {above}>>"),
                None => format!("<<{class:?}>>"),
            },
        };
        self.tokens.iter().map(token).collect()
    }
}

/// Parses the text between `<<` and `>>`.
fn parse_placeholder(inside: &str) -> Result<Token, String> {
    let (head, keep) = match inside.split_once(':') {
        Some((head, keep)) => (head, Some(keep.to_owned())),
        None => (inside, None),
    };
    let (word, above) = match head.split_once('>') {
        Some((word, above)) => (word, Some(above.to_owned())),
        None => (head, None),
    };
    let class = match word {
        "integer" => Some(Class::Integer),
        "number" => Some(Class::Number),
        "seconds" => Some(Class::Seconds),
        "span" => Some(Class::Span),
        "text" => Some(Class::Text),
        "version" => Some(Class::Version),
        _ => None,
    };
    if let Some(class) = class {
        if above.is_some() && !matches!(class, Class::Integer | Class::Number) {
            return Err(format!("`<<{inside}>>`: only numbers can be compared"));
        }
        return Ok(Token::Wildcard { class, above, keep });
    }
    if keep.is_some() || above.is_some() || word.is_empty() {
        return Err(format!("unknown class in `<<{inside}>>`"));
    }
    let (name, plus) = match word.split_once('+') {
        Some((name, plus)) => (name, plus.parse().map_err(|_| format!("`<<{inside}>>`"))?),
        None => (word, 0),
    };
    Ok(Token::Variable {
        name: name.to_owned(),
        plus,
    })
}

fn known(name: &str, plus: u64, variables: &Variables) -> Result<String, String> {
    let value = variables.get(name);
    let value = value.ok_or_else(|| format!("undefined variable `{name}`"))?;
    if plus == 0 {
        return Ok(value.clone());
    }
    let number: u64 = value
        .parse()
        .map_err(|_| format!("`{name}` is not a number"))?;
    Ok((number + plus).to_string())
}

impl Class {
    /// Splits `text` into its longest prefix of this class and the rest.
    fn take(self, text: &str) -> Result<(&str, &str), String> {
        let of = |wanted: fn(char) -> bool| {
            let end = text.find(|c| !wanted(c)).unwrap_or(text.len());
            text.split_at(end)
        };
        let (found, rest) = match self {
            Self::Number => of(|c| c.is_ascii_digit()),
            Self::Integer => of(|c| c.is_ascii_digit() || c == '-'),
            Self::Seconds => of(|c| c.is_ascii_digit() || ".e-".contains(c)),
            Self::Span => of(|c| c.is_ascii_digit() || ".hmns\u{b5}".contains(c)),
            Self::Version => of(|c| c.is_ascii_alphanumeric() || ".-".contains(c)),
            Self::Text => of(|c| !c.is_control() && !"\"{}".contains(c)),
        };
        let digit_first = found.starts_with(|c: char| c.is_ascii_digit());
        let good = match self {
            Self::Number => digit_first && !found.starts_with('0') && found.len() <= 20,
            Self::Integer => found.parse::<i64>().is_ok(),
            Self::Seconds => digit_first && found.parse::<f64>().is_ok_and(|time| time > 0.0),
            Self::Span => digit_first && found.ends_with(['s', 'h', 'm']),
            Self::Version => digit_first && found.contains('.'),
            Self::Text => !found.is_empty() && found.chars().count() <= TEXT_CHARS_MAX,
        };
        if good {
            Ok((found, rest))
        } else {
            Err(format!("expected {self:?} at `{}`", head(text)))
        }
    }
}

/// Returns the first 40 characters of `text`, for a message.
fn head(text: &str) -> &str {
    let end = text.char_indices().nth(40).map_or(text.len(), |(at, _)| at);
    &text[..end]
}

#[test]
fn wildcards_match_narrowly() {
    let variables = Variables::from([("first".to_owned(), "7".to_owned())]);
    let fits = |pattern: &str, text: &str| {
        let pattern = Pattern::parse(pattern).unwrap();
        pattern.matches(text, &variables).is_ok()
    };
    for (pattern, good, bad) in [
        ("{\"a\":<<number>>}", "{\"a\":5}", "{\"a\":0}"),
        ("{\"a\":<<number>>}", "{\"a\":50}", "{\"a\":-5}"),
        ("{\"a\":<<number>>}", "{\"a\":50}", "{\"a\":\"5\"}"),
        ("{\"a\":<<number>>}", "{\"a\":50}", "{\"a\":5,\"b\":1}"),
        ("{\"a\":<<number>>}", "{\"a\":50}", "{\"a\":5}\n"),
        ("{\"a\":<<number>first>>}", "{\"a\":8}", "{\"a\":7}"),
        ("{\"a\":<<first+1>>}", "{\"a\":8}", "{\"a\":9}"),
        ("{\"a\":<<integer>>}", "{\"a\":-8}", "{\"a\":8-}"),
        ("<<seconds>>", "0.000051", "0"),
        ("<<seconds>>", "1e-7", "e-7"),
        ("<<span>>", "33.149\u{b5}s", "33.149"),
        ("<<version>>", "10.3.0", "10"),
        ("the error: <<text>>", "the error: x y", "the error: "),
        ("the error: <<text>>", "the error: x y", "the error: x\ny"),
        (
            "{\"error\":\"<<text>>\"}",
            "{\"error\":\"x\"}",
            "{\"error\":\"x\",\"y\":\"z\"}",
        ),
        ("plain", "plain", "plainer"),
        ("plain", "plain", "plai"),
    ] {
        assert!(fits(pattern, good), "{pattern} {good}");
        assert!(!fits(pattern, bad), "{pattern} {bad}");
    }
}

#[test]
fn malformed_or_overly_broad_patterns_are_rejected() {
    for wrong in [
        "<<text>>",
        "{<<text>>}",
        "<<number>><<number>>",
        "<<number",
        "<<>>",
        "<<nonsense:x>>",
        "<<text>first>>",
        "\"<<text>>\":\"<<text>>\"",
    ] {
        assert!(Pattern::parse(wrong).is_err(), "{wrong}");
    }
    let pattern = Pattern::parse("value <<unheard>>").unwrap();
    assert!(pattern.matches("value 5", &Variables::new()).is_err());
}

#[test]
fn captured_values_can_be_reused() {
    let pattern = Pattern::parse("{\"n\":<<number:first>>}").unwrap();
    let captured = pattern.matches("{\"n\":41}", &Variables::new()).unwrap();
    let later = Pattern::parse("{\"n\":<<first+1>>}").unwrap();
    assert_eq!(later.text(&captured).unwrap(), "{\"n\":42}");
}
