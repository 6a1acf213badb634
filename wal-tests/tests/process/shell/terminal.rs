//! Runs commands on a pseudo-terminal, which `script` from util-linux provides.

use std::io::{BufReader, Read as _, Write as _};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::Duration;

use wal_tests::process::binary;

pub(super) struct Terminal {
    pub(super) process: Child,
    output: Receiver<u8>,
}

impl Terminal {
    /// Starts the SQL shell after the `sh` commands in `setup`, and waits for its prompt.
    pub(super) fn shell(address: &str, setup: &str) -> Self {
        let terminal = Self::open(address, &format!("{setup}\nexec \"$W\" shell"));
        terminal.expect("wallaby> ");
        terminal
    }

    /// Runs `sh` commands, in which `$W` is the binary.
    pub(super) fn open(address: &str, commands: &str) -> Self {
        let mut process = Command::new("env")
            // A script's background job ignores these signals, unlike a shell in a terminal.
            .args(["--default-signal=INT,QUIT", "script"])
            .args(["--quiet", "--return", "--command", commands, "/dev/null"])
            // A dumb terminal gets no escape sequences.
            .envs([("TERM", "dumb"), ("SHELL", "/bin/sh")])
            .env("WALLABY_HISTORY", "/dev/null")
            .env("WALLABY_HOST", address)
            .env("W", binary())
            .env_remove("PAGER")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let bytes = BufReader::new(process.stdout.take().unwrap()).bytes();
        let (sender, output) = mpsc::channel();
        thread::spawn(move || {
            bytes
                .map_while(Result::ok)
                .try_for_each(|it| sender.send(it))
        });
        Self { process, output }
    }

    pub(super) fn press(&mut self, keys: &str) {
        let input = self.process.stdin.as_mut().unwrap();
        input.write_all(keys.as_bytes()).unwrap();
    }

    #[track_caller]
    pub(super) fn read_until(&self, end: &str) -> String {
        let mut bytes = Vec::new();
        while !bytes.ends_with(end.as_bytes()) {
            match self.output.recv_timeout(Duration::from_secs(60)) {
                Ok(byte) => bytes.push(byte),
                Err(_) => panic!("no {end:?} in {}", String::from_utf8_lossy(&bytes)),
            }
        }
        String::from_utf8(bytes).unwrap().replace("\r\n", "\n")
    }

    /// Returns the output up to the next prompt, which must be `prompt`.
    #[track_caller]
    pub(super) fn expect(&self, prompt: &str) -> String {
        let text = self.read_until("> ");
        assert!(text.ends_with(prompt), "expected {prompt:?}: {text}");
        text
    }

    #[track_caller]
    pub(super) fn enter(&mut self, line: &str, prompt: &str) -> String {
        self.press(&format!("{line}\n"));
        self.expect(prompt)
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}
