//! `wallaby shell`: SQL and commands, typed, from a pipe or as arguments; as `sqlite3` has it.
//!
//! | Module | What it knows |
//! |---|---|
//! | `statement`, `script` | where a statement ends |
//! | `session` | the cluster, the settings, the transaction that is being typed |
//! | `value`, `form`, `grid`, `mode` | how results look |
//! | `commands`, `schema`, `rows` | what begins with a dot |
//! | `reading`, `dialogue`, `completion` | where the lines come from |
//!
//! Nodes keep no transaction open between two requests. So what is typed behind BEGIN is kept here,
//! and runs at COMMIT as one request.

mod commands;
mod completion;
mod dialogue;
mod form;
mod grid;
mod mistake;
mod mode;
mod output;
mod output_file;
mod reading;
mod rows;
mod schema;
mod script;
mod session;
mod statement;
mod value;
mod words;

use std::io::{self, IsTerminal as _};
use std::path::Path;

use form::Form;
pub use mode::{Mode, ModeFlags};
use session::Session;

use crate::switch::switch;
use crate::{ClientError, Cluster, ClusterFlags};

/// The flags of `wallaby shell`.
#[derive(clap::Args)]
pub struct ShellFlags {
    /// Which cluster.
    #[command(flatten)]
    pub cluster: ClusterFlags,
    /// How results are printed.
    #[command(flatten)]
    pub mode: ModeFlags,
    /// Show the names of columns, or with -header=false do not.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true",
        value_parser = switch, value_name = "BOOL")]
    pub header: Option<bool>,
    /// What is printed for NULL.
    #[arg(long, value_name = "TEXT", default_value = "")]
    pub nullvalue: String,
    /// What stands between values.
    #[arg(long, value_name = "TEXT")]
    pub separator: Option<String>,
    /// End at the first statement that fails.
    #[arg(long, num_args = 0..=1, require_equals = true, default_value = "false",
        default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
    pub bail: bool,
    /// Guarantee for reads: none, weak, linearizable, strong, auto.
    #[arg(long, value_name = "LEVEL", default_value = "weak")]
    pub level: String,
    /// How long a statement may take.
    #[arg(long, value_name = "DURATION", default_value = "30s")]
    pub timeout: String,
    /// SQL, or commands that begin with a dot, to run instead of what is typed.
    #[arg(value_name = "SQL")]
    pub statements: Vec<String>,
}

/// Runs what is given as arguments; without any, what comes on stdin.
///
/// # Errors
/// No node answers, or something failed and nobody was there to see it.
pub fn run(flags: &ShellFlags) -> Result<(), ClientError> {
    let cluster = Cluster::new(&flags.cluster)?;
    let is_typed = flags.statements.is_empty() && io::stdin().is_terminal();
    let is_dialogue = is_typed && io::stdout().is_terminal();
    let usual = if is_dialogue { Mode::Table } else { Mode::List };
    let mut session = Session::new(
        cluster,
        Form {
            has_titles: flags.header,
            null: flags.nullvalue.clone(),
            separator: flags.separator.clone(),
            ..Form::new(flags.mode.mode.unwrap_or(usual))
        },
    );
    session.is_strict = flags.bail;
    session.level.clone_from(&flags.level);
    session.timeout.clone_from(&flags.timeout);
    if flags.statements.is_empty() {
        session.cluster.learn_members()?;
    }
    if is_dialogue {
        session.is_dialogue = true;
        let node = session.cluster.node();
        session.hint(&format!("Connected to {node}. For help: .help"));
        dialogue::hold(&mut session)?;
        return session.end();
    }
    let stdin = Path::new("stdin");
    if flags.statements.is_empty() {
        reading::lines(&mut session, io::stdin().lock()).map_err(ClientError::file(stdin))?;
    }
    for text in &flags.statements {
        if !session.is_over && !session.is_broken {
            reading::lines(&mut session, text.as_bytes()).map_err(ClientError::file(stdin))?;
        }
    }
    let end = session.end();
    session.conclude(end, None);
    match session.failures {
        0 => Ok(()),
        failures => Err(ClientError::Failed(failures)),
    }
}
