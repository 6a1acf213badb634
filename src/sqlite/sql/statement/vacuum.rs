//! Rejects a VACUUM that cannot succeed, and an `auto_vacuum` that would be ignored.

use rusqlite::{Connection, ffi};

use crate::failure::Failure;
use crate::guard::pragmas;
use crate::schema::strings;
use wallaby_pages::FullReason;

/// Fails if the pragma `sql` would have turned `auto_vacuum` on in a new file, but has not here.
pub(crate) fn check_auto_vacuum(connection: &Connection, sql: &str) -> Result<(), Failure> {
    if pragmas::auto_vacuum(sql).is_some()
        && !connection.is_autocommit()
        && strings(connection, "PRAGMA main.page_count", &[])? == ["1"]
        && strings(connection, "PRAGMA main.auto_vacuum", &[])? == ["0"]
    {
        let message = "PRAGMA auto_vacuum has no effect here; send it first, in a request of its \
                       own and without a transaction";
        return Err(Failure::new(ffi::SQLITE_ERROR, message));
    }
    Ok(())
}

/// Checks that the pages in use fit into one transaction. A VACUUM would otherwise block all writes
/// for a long time, only to fail at its commit.
pub(crate) fn check_fits(connection: &Connection) -> Result<(), Failure> {
    let count = |pragma| {
        let text = strings(connection, pragma, &[])?.pop();
        Ok::<u32, Failure>(text.and_then(|text| text.parse().ok()).unwrap_or(0))
    };
    let used =
        count("PRAGMA main.page_count")?.saturating_sub(count("PRAGMA main.freelist_count")?);
    // SQLite keeps its pages at least a third full. A full disk is where VACUUM is needed most, so
    // only what cannot fit even then is rejected.
    let cause = match wallaby_pages::check_transaction(connection, used, used / 3) {
        Ok(()) => return Ok(()),
        Err(FullReason::TooLarge { bytes_max }) => {
            format!("exceeds the {bytes_max} bytes of --max-transaction-bytes")
        }
        Err(_) => "needs four times its size in free disk space on each node".to_owned(),
    };
    let message = format!(
        "VACUUM was not started: it rewrites the database in one transaction, which {cause}. Free \
         pages are reused without it. To shrink the file, see \"Replace a large database\" in \
         `wallaby help backup`"
    );
    Err(Failure::new(ffi::SQLITE_FULL, message))
}
