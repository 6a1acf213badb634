//! The commands that begin with a dot.

use std::path::Path;

use super::mode::Mode;
use super::rows::Import;
use super::session::Session;
use super::{reading, schema};
use crate::address::escaped;
use crate::{ClientError, backup, restore, status};

/// A command.
pub(super) struct Command {
    pub(super) name: &'static str,
    /// What stands behind it.
    pub(super) arguments: &'static str,
    pub(super) help: &'static str,
    run: Run,
}

/// Runs a line with a command. Its name may be shortened as long as no other begins like that.
///
/// # Errors
/// Why it failed.
pub(super) fn run(session: &mut Session, line: &str) -> Result<(), ClientError> {
    let words = arguments(line);
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let (name, arguments) = words.split_first().expect("a command begins with a dot");
    let mut like = COMMANDS
        .iter()
        .filter(|command| command.name.starts_with(name));
    let exact = COMMANDS.iter().find(|command| command.name == *name);
    match (exact, like.next(), like.next()) {
        (Some(command), ..) | (None, Some(command), None) => (command.run)(session, arguments),
        _ => Err(ClientError::Flag(format!(
            "there is no command {name}; .help shows all"
        ))),
    }
}

/// The words of a line. Quotes keep spaces; in double ones `\` takes the next character as it is,
/// or is a tab or the end of a line.
fn arguments(line: &str) -> Vec<String> {
    let (mut words, mut rest) = (Vec::new(), line.chars().peekable());
    while let Some(first) = rest.find(|c| !c.is_whitespace()) {
        let mut word = String::new();
        let quote = ['\'', '"'].contains(&first).then_some(first);
        if quote.is_none() {
            word.push(first);
        }
        while let Some(c) = rest.next() {
            match (c, quote) {
                _ if Some(c) == quote => break,
                (_, None) if c.is_whitespace() => break,
                ('\\', Some('"')) => word.push(match rest.next() {
                    Some('n') => '\n',
                    Some('t') => '\t',
                    other => other.unwrap_or('\\'),
                }),
                _ => word.push(c),
            }
        }
        words.push(word);
    }
    words
}

/// The argument of this name.
fn argument<'a>(words: &[&'a str], name: &str) -> Result<&'a str, ClientError> {
    let missing = || ClientError::Flag(format!("{name} is missing; .help shows what stands where"));
    words.first().copied().ok_or_else(missing)
}

fn is_on(words: &[&str]) -> Result<bool, ClientError> {
    match argument(words, "on or off")?.to_ascii_lowercase().as_str() {
        "on" | "yes" | "true" | "1" => Ok(true),
        "off" | "no" | "false" | "0" => Ok(false),
        other => Err(ClientError::Flag(format!(
            "expected on or off, not {other:?}"
        ))),
    }
}

fn dump(session: &mut Session, words: &[&str]) -> Result<(), ClientError> {
    let tables = words.join(",");
    let chosen = if tables.is_empty() {
        String::new()
    } else {
        format!("&tables={}", escaped(&tables))
    };
    let path = format!("/db/backup?fmt=sql{chosen}");
    session.output.dump(&session.cluster, &path)
}

fn help(session: &mut Session, _: &[&str]) -> Result<(), ClientError> {
    let line = |command: &Command| {
        let usage = format!("{} {}", command.name, command.arguments);
        format!("{usage:24}{}\n", command.help)
    };
    let commands: String = COMMANDS.iter().map(line).collect();
    session.output.write(&format!(
        "{commands}\nAnything else is SQL, and ends with a semicolon.\n"
    ))
}

fn import(session: &mut Session, words: &[&str]) -> Result<(), ClientError> {
    let (mut rest, mut skip) = (words, 0);
    while let [flag, behind @ ..] = rest
        && flag.starts_with('-')
    {
        rest = behind;
        match flag.trim_start_matches('-') {
            // It is nothing else.
            "csv" => {}
            "skip" => {
                skip = argument(rest, "N")?
                    .parse()
                    .map_err(|_| ClientError::Flag("-skip takes a number of lines".to_owned()))?;
                rest = &rest[1..];
            }
            other => {
                return Err(ClientError::Flag(format!(
                    "there is no -{other}, but -skip N"
                )));
            }
        }
    }
    let [file, table] = rest else {
        return Err(ClientError::Flag(
            "name a file and a table: .import FILE TABLE".to_owned(),
        ));
    };
    let separator = match (&session.form.separator, session.form.mode) {
        (Some(separator), _) => separator.bytes().next().unwrap_or(b','),
        (None, Mode::Tabs) => b'\t',
        _ => b',',
    };
    let file = Path::new(file);
    Import {
        file,
        table,
        separator,
        skip,
    }
    .run(session)
}

fn level(session: &mut Session, words: &[&str]) -> Result<(), ClientError> {
    let level = argument(words, "LEVEL")?.to_ascii_lowercase();
    if !LEVELS.contains(&level.as_str()) {
        let why = format!("there is no level {level:?}, but {}", LEVELS.join(", "));
        return Err(ClientError::Flag(why));
    }
    session.level = level;
    Ok(())
}

fn mode(session: &mut Session, words: &[&str]) -> Result<(), ClientError> {
    session.form.mode = Mode::named(argument(words, "MODE")?).map_err(ClientError::Flag)?;
    session.form.separator = None;
    if let Some(table) = words.get(1) {
        session.form.table = (*table).to_owned();
    }
    Ok(())
}

fn quit(session: &mut Session, _: &[&str]) -> Result<(), ClientError> {
    session.is_over = true;
    Ok(())
}

fn show(session: &mut Session, _: &[&str]) -> Result<(), ClientError> {
    let switch = |is_on| if is_on { "on" } else { "off" }.to_owned();
    let form = &session.form;
    let titles = form
        .has_titles
        .map_or_else(|| "as is usual with the mode".to_owned(), switch);
    let settings = [
        ("bail", switch(session.is_strict)),
        ("changes", switch(session.shows_changes)),
        ("headers", titles),
        ("level", session.level.clone()),
        ("mode", form.mode.name().to_owned()),
        ("node", session.cluster.node()),
        ("nullvalue", format!("{:?}", form.null)),
        ("output", session.output.name()),
        ("separator", format!("{:?}", form.separator())),
        ("timeout", session.timeout.clone()),
        ("timer", switch(session.shows_time)),
    ];
    let text: String = settings
        .iter()
        .map(|(name, value)| format!("{name:>12}: {value}\n"))
        .collect();
    session.output.write(&text)
}

fn show_status(session: &mut Session, _: &[&str]) -> Result<(), ClientError> {
    let status = status::Status::fetch(&session.cluster)?;
    session.output.write(&(status.render() + "\n"))
}

const LEVELS: [&str; 5] = ["none", "weak", "linearizable", "strong", "auto"];

type Run = fn(&mut Session, &[&str]) -> Result<(), ClientError>;

const fn command(
    name: &'static str,
    arguments: &'static str,
    help: &'static str,
    run: Run,
) -> Command {
    Command {
        name,
        arguments,
        help,
        run,
    }
}

/// All of them, by name.
#[rustfmt::skip]
pub(super) const COMMANDS: [Command; 27] = [
    command(".backup", "FILE", "Write a copy of the database to a new file", |session, words| {
        let file = Path::new(argument(words, "FILE")?);
        let said = backup::save(&session.cluster, "/db/backup", file, false)?;
        session.output.write(&(said + "\n"))
    }),
    command(".bail", "on|off", "End a script at the first failure", |session, words| {
        is_on(words).map(|is_on| session.is_strict = is_on)
    }),
    command(".changes", "on|off", "Show how many rows were changed", |session, words| {
        is_on(words).map(|is_on| session.shows_changes = is_on)
    }),
    command(".consistency", "LEVEL", "The same as .level", level),
    command(".dump", "[TABLE...]", "Print the database as SQL", dump),
    command(".exit", "", "Leave the shell", quit),
    command(".headers", "on|off", "Show the names of columns, or do not", |session, words| {
        is_on(words).map(|is_on| session.form.has_titles = Some(is_on))
    }),
    command(".help", "", "Show this", help),
    command(".import", "FILE TABLE", "Put the rows of a CSV file into a table", import),
    command(".indexes", "[TABLE]", "List the indexes", |session, words| {
        schema::indexes(session, words.first().copied())
    }),
    command(".level", "LEVEL", "none, weak, linearizable, strong or auto for reads", level),
    command(".mode", "MODE", "Print results as table, csv, json, markdown, line, ...", mode),
    command(".nodes", "", "The same as .status", show_status),
    command(".nullvalue", "TEXT", "What is printed for NULL", |session, words| {
        argument(words, "TEXT").map(|text| text.clone_into(&mut session.form.null))
    }),
    command(".once", "FILE", "Write the next result to a file", |session, words| {
        session.output.redirect(Some(Path::new(argument(words, "FILE")?)), true)
    }),
    command(".output", "[FILE]", "Write results to a file, or to the screen", |session, words| {
        session.output.redirect(words.first().map(Path::new), false)
    }),
    command(".print", "TEXT", "Print a text", |session, words| {
        session.output.write(&(words.join(" ") + "\n"))
    }),
    command(".quit", "", "Leave the shell", quit),
    command(".read", "FILE", "Run what is in a file", |session, words| {
        reading::file(session, Path::new(argument(words, "FILE")?))
    }),
    command(".restore", "FILE", "Put a backup in the place of the database", |session, words| {
        session.is_schema_new = true;
        restore::put(&session.cluster, Path::new(argument(words, "FILE")?), None, false)
    }),
    command(".schema", "[TABLE]", "Show the statements that made the tables", |session, words| {
        schema::schema(session, words.first().copied())
    }),
    command(".separator", "TEXT", "What stands between values", |session, words| {
        argument(words, "TEXT").map(|text| session.form.separator = Some(text.to_owned()))
    }),
    command(".show", "", "Show these settings", show),
    command(".status", "", "Show the nodes, how far each is, and what is wrong", show_status),
    command(".tables", "[TABLE]", "List the tables and views", |session, words| {
        schema::tables(session, words.first().copied())
    }),
    command(".timeout", "DURATION", "How long a statement may take, such as 10m", |session, words| {
        argument(words, "DURATION").map(|text| text.clone_into(&mut session.timeout))
    }),
    command(".timer", "on|off", "Show how long statements take", |session, words| {
        is_on(words).map(|is_on| session.shows_time = is_on)
    }),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_keep_spaces_and_double_ones_have_escapes() {
        let words = arguments(".import 'my file.csv'  \"a\\tb\" c\\d '' ");
        assert_eq!(words, [".import", "my file.csv", "a\tb", "c\\d", ""]);
    }

    #[test]
    fn commands_are_in_the_order_of_the_alphabet() {
        assert!(COMMANDS.is_sorted_by_key(|command| command.name));
    }
}
