//! Long transfers, shown where somebody is watching.

use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use ureq::Body;
use ureq::http::Response;

use crate::{ClientError, Cluster, completeness};

/// A bar over so many bytes; `None`: nobody knows yet how many will come.
pub(crate) fn bar(bytes: Option<u64>) -> ProgressBar {
    // It is on stderr, and hides itself where that is no terminal.
    let bar = ProgressBar::with_draw_target(bytes, ProgressDrawTarget::stderr());
    bar.with_style(style(bytes.is_some()))
}

/// Copies a backup. The outer error is a failed or truncated download, the inner a failed write.
pub(crate) fn copy(
    response: Response<Body>,
    bar: &ProgressBar,
    to: &mut impl Write,
) -> Result<io::Result<u64>, ureq::Error> {
    let mut body = response.into_body();
    if let Some(length) = body.content_length() {
        bar.set_length(length);
        bar.set_style(style(true));
    }
    bar.set_position(0);
    let mut tee = Tee {
        from: bar.wrap_read(body.as_reader()),
        to,
        written: Ok(0),
    };
    match (completeness::check(&mut tee), tee.written) {
        (Err(error), Ok(bytes)) => {
            let message = format!("the backup is truncated after {bytes} bytes ({error})");
            Err(io::Error::other(message).into())
        }
        (_, written) => Ok(written.and_then(|bytes| tee.to.flush().map(|()| bytes))),
    }
}

/// Writes everything that is read through it. A write error ends the input.
struct Tee<R, W> {
    from: R,
    to: W,
    written: io::Result<u64>,
}

impl<R: Read, W: Write> Read for Tee<R, W> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Ok(total) = self.written else {
            return Ok(0);
        };
        let bytes = self.from.read(buffer)?;
        self.written = self
            .to
            .write_all(&buffer[..bytes])
            .map(|()| total + bytes as u64);
        Ok(bytes)
    }
}

/// Writes what is at this path to somebody who cannot give back what he has.
///
/// # Errors
/// As all calls; a part of it may be written.
pub(crate) fn print(
    cluster: &Cluster,
    path: &str,
    to: impl Write + Send + 'static,
) -> Result<(), ClientError> {
    let to = Arc::new(Mutex::new(to));
    let answer = cluster.receive(path, move |response| {
        let mut to = to.lock().unwrap_or_else(PoisonError::into_inner);
        // If it breaks off nothing is begun anew.
        let copied = copy(response, &ProgressBar::hidden(), &mut *to);
        Ok(copied.unwrap_or_else(|error| Err(io::Error::other(error))))
    })?;
    answer
        .content
        .map(drop)
        .map_err(ClientError::file(Path::new("output")))
}

fn style(is_length_known: bool) -> ProgressStyle {
    let text = if is_length_known {
        "{bar:40} {bytes} of {total_bytes}, {bytes_per_sec}, {eta} left"
    } else {
        "{spinner} {bytes}, {bytes_per_sec}"
    };
    ProgressStyle::with_template(text).expect("the templates above are right")
}
