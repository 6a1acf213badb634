//! Estimates the cost of a call from the content of its arguments. Their lengths give only the
//! worst case, which real data almost never reaches. Each estimate takes linear time.

/// The bytes that `instr` or `replace` compares, beyond a few at each offset.
pub(super) fn of_search(text: &[u8], sought: &[u8]) -> u64 {
    let prefix = &sought[..sought.len().min(32)];
    let candidates = text
        .windows(prefix.len().max(1))
        .filter(|window| *window == prefix);
    candidates.count() as u64 * sought.len() as u64
}

/// `trim` searches `characters` for each character that it removes.
pub(super) fn of_trim(text: &[u8], characters: &[u8]) -> u64 {
    let mut is_member = [false; 256];
    for byte in characters {
        is_member[usize::from(*byte)] = true;
    }
    let may_remove = |byte: &&u8| is_member[usize::from(**byte)];
    let removed = text.iter().take_while(may_remove).count()
        + text.iter().rev().take_while(may_remove).count();
    removed as u64 * characters.len() as u64
}

/// `unhex` searches `ignored` for each character that is not a digit.
pub(super) fn of_unhex(text: &[u8], ignored: &[u8]) -> u64 {
    let others = text.iter().filter(|byte| !byte.is_ascii_hexdigit());
    others.count() as u64 * ignored.len() as u64
}

/// For each member of the patch, `json_patch` searches one object, and may move the rest of the
/// document. Both arguments are JSONB, and the unit is about a quarter of a nanosecond.
pub(super) fn of_patch(target: &[u8], patch: &[u8]) -> Option<u64> {
    let moved = (target.len() + patch.len()) as u64 / 4;
    let (target, patch) = (Objects::of(target)?, Objects::of(patch)?);
    // The patch's own members join the searched object.
    let searched = target.width_max + patch.members / 2;
    // SQLite decodes an escaped key for each comparison.
    let decoded = target.escaped_key_bytes + patch.escaped_key_bytes;
    let compared = 32 * patch.members + patch.key_bytes + 16 * patch.escaped_key_bytes;
    compared
        .checked_mul(searched)?
        .checked_add((moved + 16 * decoded) * patch.members)
}

/// The objects of a document that a patch can reach, which excludes those in arrays.
#[derive(Default)]
struct Objects {
    members: u64,
    /// The members of the largest object.
    width_max: u64,
    key_bytes: u64,
    escaped_key_bytes: u64,
}

impl Objects {
    fn of(mut jsonb: &[u8]) -> Option<Self> {
        let mut objects = Self::default();
        objects.add(&mut jsonb, 0).map(|()| objects)
    }

    /// Adds the next element of `jsonb`.
    fn add(&mut self, jsonb: &mut &[u8], depth: u32) -> Option<()> {
        let (kind, mut content) = take_element(jsonb).filter(|_| depth <= DEPTH_MAX)?;
        let mut width = 0;
        while kind == OBJECT && !content.is_empty() {
            let (key_kind, key) = take_element(&mut content)?;
            if ESCAPED_TEXTS.contains(&key_kind) {
                self.escaped_key_bytes += key.len() as u64;
            }
            self.key_bytes += key.len() as u64;
            self.add(&mut content, depth + 1)?;
            width += 1;
        }
        self.members += width;
        self.width_max = self.width_max.max(width);
        Some(())
    }
}

/// Splits off the type and the payload of an element (SQLite: "The SQLite JSONB Format").
fn take_element<'a>(jsonb: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
    let head = *jsonb.split_off_first()?;
    let length = match usize::from(head >> 4) {
        length @ ..12 => length,
        code => {
            let digits = jsonb.split_off(..1 << (code - 12))?.iter();
            digits.fold(0, |length, digit| length << 8 | usize::from(*digit))
        }
    };
    Some((head & 0xf, jsonb.split_off(..length)?))
}

const ESCAPED_TEXTS: [u8; 2] = [8, 9];
const OBJECT: u8 = 12;
/// SQLite's own limit.
const DEPTH_MAX: u32 = 1000;
