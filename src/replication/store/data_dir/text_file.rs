//! Small text files whose last line is the hexadecimal CRC-32 of the preceding lines.

use std::fs;
use std::path::Path;

use crate::data_dir::identity::write_durably;
use wallaby_runtime::error::Error;

/// Far larger than the member list of any cluster.
const BYTES_MAX: u64 = 1 << 20;

/// Atomically writes `text` and its checksum to the file `name`.
pub(crate) fn save(dir: &Path, name: &str, mut text: String) -> Result<(), Error> {
    text += &format!("{:08x}\n", crc32fast::hash(text.as_bytes()));
    write_durably(dir, name, text.as_bytes())
}

/// Reads and verifies a file written by [`save`]. Returns `None` if it does not exist.
pub(crate) fn load(dir: &Path, name: &str) -> Result<Option<String>, Error> {
    let path = dir.join(name);
    let corrupt = |what: &str| Error::Corrupt {
        what: what.to_owned(),
        file: path.clone(),
        advice: wallaby_runtime::error::REBUILD,
    };
    let length = match fs::metadata(&path) {
        Ok(metadata) => metadata.len(),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(Error::io(format!("inspect {}", path.display()))(error)),
    };
    if length > BYTES_MAX {
        return Err(corrupt("file is too large"));
    }
    let bytes = fs::read(&path).map_err(Error::io(format!("read {}", path.display())))?;
    let text = String::from_utf8(bytes).map_err(|_| corrupt("file is not valid UTF-8"))?;
    let lines = text.strip_suffix('\n').unwrap_or_default();
    let (lines, sum) = lines.rsplit_once('\n').unwrap_or(("", lines));
    let lines = if lines.is_empty() {
        String::new()
    } else {
        format!("{lines}\n")
    };
    let is_valid = u32::from_str_radix(sum, 16) == Ok(crc32fast::hash(lines.as_bytes()));
    if !is_valid || sum.len() != 8 {
        return Err(corrupt("checksum mismatch"));
    }
    Ok(Some(lines))
}
