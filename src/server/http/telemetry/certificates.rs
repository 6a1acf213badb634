//! The health checks and the metric for the expiry of this node's certificates.
//!
//! TLS checks the dates only in a handshake, so established connections hide an expired certificate
//! until the next network fault or restart.

use std::time::UNIX_EPOCH;

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::encoding::date::from_unix;
use crate::server::state::Server;
use wallaby_runtime::health::checks::{Check, Problem};
use wallaby_tls::pem::Validity;

/// Tools renew a certificate when a third of its life is left. The warning leaves them half of
/// that.
const WARNING_FRACTION: i64 = 6;
const WARNING_SECONDS_MAX: i64 = 14 * 24 * 60 * 60;

/// The certificates in use, with their check and with the parties that verify them.
fn in_use(server: &Server) -> [(Check, &'static str, Vec<Validity>); 2] {
    let http = server.options.tls.as_ref().map(|tls| tls.certificates());
    [
        (
            Check::NodeCertificate,
            "Other nodes",
            server.host.certificates(),
        ),
        (Check::HttpCertificate, "Clients", http.unwrap_or_default()),
    ]
}

/// Evaluates both checks.
pub(crate) fn report(server: &Server) {
    let now = UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_secs()
        .cast_signed();
    for (check, verifiers, files) in in_use(server) {
        let problems = files
            .iter()
            .filter_map(|file| problem(file, verifiers, now));
        let merged = problems.reduce(|first, second| Problem {
            severity: first.severity.max(second.severity),
            cause: format!("{} {}", first.cause, second.cause),
            ..first
        });
        server.database.monitor().report(check, merged);
    }
}

fn problem(file: &Validity, verifiers: &str, now: i64) -> Option<Problem> {
    let life_seconds = file.not_after - file.not_before;
    let (event, time, is_valid) = if now > file.not_after {
        ("expired at", file.not_after, false)
    } else if now < file.not_before {
        ("is not valid until", file.not_before, false)
    } else if file.not_after - now < WARNING_SECONDS_MAX.min(life_seconds / WARNING_FRACTION) {
        ("expires at", file.not_after, true)
    } else {
        return None;
    };
    let flag = file.flag;
    let time = from_unix(time, 0);
    let cause = format!("A certificate in --{flag} {event} {time}.");
    let remedy = "Renew the certificate, unless the node's clock is wrong. The node loads the new \
                  files without a restart.";
    Some(if is_valid || !file.is_enforced {
        Problem::warning(cause, remedy)
    } else {
        Problem::critical(format!("{cause} {verifiers} cannot connect."), remedy)
    })
}

/// Adds the expiry time of each certificate file.
pub(crate) fn register(registry: &mut Registry, server: &Server) {
    let times = Family::<[(&str, &str); 1], Gauge>::default();
    for file in in_use(server).into_iter().flat_map(|(.., files)| files) {
        times
            .get_or_create(&[("flag", file.flag)])
            .set(file.not_after);
    }
    let help = "Unix time at which the certificate that a flag names expires";
    registry.register("certificate_expiry_timestamp_seconds", help, times);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_follows_the_share_of_the_life() {
        const DAY: i64 = 24 * 60 * 60;
        for (life_days, age_days, warns) in [
            (7, 0, false),
            (7, 5, false),
            (7, 6, true),
            (365, 350, false),
            (365, 352, true),
        ] {
            let file = Validity {
                flag: "http-cert",
                not_before: 0,
                not_after: life_days * DAY,
                is_enforced: true,
            };
            assert_eq!(problem(&file, "Clients", age_days * DAY).is_some(), warns);
        }
    }
}
