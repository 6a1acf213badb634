//! The settings that decide what a request does, which all voters must therefore share. Limits that
//! follow from a machine's memory are left out, and so are the paths of files.

use std::collections::BTreeMap;
use std::fmt::Debug;

use crate::cli::config::ServeConfig;
use crate::cli::time_zone::TimeZone;
use wallaby_http::HttpOptions;

/// The effective value of each setting. Nodes of different releases compare these texts.
pub(crate) fn of(
    config: &ServeConfig,
    http: &HttpOptions,
    time_zone: &TimeZone,
) -> BTreeMap<String, String> {
    let database = &config.host.database;
    let limits = &database.transactions;
    let verifies_clients = http.tls.as_ref().is_some_and(|tls| tls.verifies_clients());
    let settings: [(&str, &dyn Debug); 21] = [
        (
            "-archive-keep",
            &config.stores.archive_options.retention.period,
        ),
        ("-cdc-config", &config.webhook.is_some()),
        ("-database-domain", &http.database_domain),
        ("-double-quoted-strings", &http.double_quoted_strings),
        ("-extensions-path", &database.extensions.names()),
        ("-fk", &(database.foreign_keys == Some(true))),
        ("-fk=false", &(database.foreign_keys == Some(false))),
        ("-http-allow-origin", &http.allow_origin),
        ("-http-cert", &http.tls.is_some()),
        ("-http-max-response", &database.result_bytes_max),
        ("-http-max-timeout", &http.timeout_max),
        ("-http-verify-client", &verifies_clients),
        (
            "-libsql-double-quoted-strings",
            &http.libsql_double_quoted_strings,
        ),
        ("-libsql-extended-codes", &http.libsql_extended_codes),
        ("-libsql-timeout", &http.libsql_timeout),
        ("-max-transaction-bytes", &database.transaction_bytes_max),
        ("-transaction-hold-timeout", &limits.hold_timeout),
        ("-transaction-idle-timeout", &limits.idle_timeout),
        ("-transaction-timeout", &limits.age_max),
        ("-write-queue-tx", &config.queue.transaction),
        ("the time zone (TZ)", &time_zone.fingerprint()),
    ];
    settings
        .map(|(flag, value)| (flag.to_owned(), format!("{value:?}")))
        .into()
}
