//! The flags that a new node needs as the others have them, for `wallaby members add`.

use std::ffi::OsString;

/// The flags that admit a node, protect its API, or decide what a request does. None of their
/// values is a secret. The backup flags are in `backup_settings`.
const NAMES: [&str; 33] = [
    "auth",
    "cluster-key",
    "database-domain",
    "database-replicas",
    "double-quoted-strings",
    "extensions-path",
    "fk",
    "http-allow-origin",
    "http-ca-cert",
    "http-cert",
    "http-key",
    "http-max-response",
    "http-max-timeout",
    "http-verify-client",
    "http-verify-common-name",
    "insecure-cluster",
    "join-as",
    "join-as-password-file",
    "libsql-double-quoted-strings",
    "libsql-extended-codes",
    "libsql-timeout",
    "max-transaction-bytes",
    "node-ca-cert",
    "node-cert",
    "node-key",
    "node-no-verify",
    "node-verify-client",
    "node-verify-common-name",
    "node-verify-server-name",
    "transaction-hold-timeout",
    "transaction-idle-timeout",
    "transaction-timeout",
    "write-queue-tx",
];

/// Selects those flags from arguments of the form `--name=value` or `--name`.
pub(crate) fn from_arguments(arguments: &[OsString]) -> Vec<String> {
    let flags = arguments.iter().take_while(|argument| *argument != "--");
    let shared = flags.filter_map(|argument| {
        let argument = argument.to_str()?;
        let name = argument.strip_prefix("--")?.split('=').next()?;
        NAMES.contains(&name).then(|| argument.to_owned())
    });
    shared.collect()
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::flags::CommandLine;

    #[test]
    fn every_name_is_a_flag_of_serve() {
        let program = CommandLine::command();
        let flags = program.find_subcommand("serve").unwrap().get_arguments();
        let known = Vec::from_iter(flags.filter_map(clap::Arg::get_long));
        for name in NAMES {
            assert!(known.contains(&name), "{name}");
        }
    }
}
