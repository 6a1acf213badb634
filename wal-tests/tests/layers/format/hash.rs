//! The database hash must distinguish states that a sum of checksums would confuse.

use wallaby_wal::{DatabaseHash, PageHash, PageNumber};

fn page(number: u32) -> PageNumber {
    PageNumber::new(number).unwrap()
}

fn hash(images: &[[u8; 512]]) -> DatabaseHash {
    (1..)
        .zip(images)
        .map(|(number, image)| PageHash::of(page(number), image))
        .fold(DatabaseHash::default(), DatabaseHash::with)
}

#[test]
fn database_hash_detects_checksum_collisions() {
    let intact = [[1; 512], [2; 512], [3; 512]];
    // Two pages are swapped.
    let swapped = [intact[1], intact[0], intact[2]];
    assert_ne!(hash(&intact), hash(&swapped));
    // The same bits are flipped in two pages. CRCs are linear, so their XOR would not change.
    let mut corrupted = intact;
    for image in &mut corrupted[..2] {
        image[100] ^= 0x5a;
    }
    assert_ne!(hash(&intact), hash(&corrupted));
    // Two identical pages must not cancel out.
    assert_ne!(
        hash(&[[7; 512], [7; 512], [3; 512]]),
        hash(&[[0; 512], [0; 512], [3; 512]])
    );
}

#[test]
fn removing_page_restores_hash_of_remaining_pages() {
    let images = [[1; 512], [2; 512]];
    let second = PageHash::of(page(2), &images[1]);
    assert_eq!(hash(&images).without(second), hash(&images[..1]));
}
