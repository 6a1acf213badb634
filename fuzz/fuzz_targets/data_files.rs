//! libFuzzer entry point for [`fuzz::data_files`].
#![no_main]
libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    _ = fuzz::data_files(data);
});
