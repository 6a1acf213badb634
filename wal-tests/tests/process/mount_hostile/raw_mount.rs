//! A client of the mount protocol that sends whatever a test wants.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use wal_tests::client::Snapshot;
use wal_tests::raw_socket;
use wal_tests::test_database::changed_pages;
use wallaby_mount_protocol::{
    Decoder, LeaderMessage, LockEvent, MountId, MountMessage, PAGES_BYTES_MAX, PATH, Page,
    Submission, VERSION, frame,
};
use wallaby_wal::{DatabaseHash, PageHash, PageSize};

pub(crate) struct RawMount {
    stream: BufReader<TcpStream>,
    decoder: Decoder,
}

pub(crate) fn hello(id: u64, name: &str) -> MountMessage {
    MountMessage::Hello {
        id: MountId(id),
        name: name.to_owned(),
        writes: true,
    }
}

impl RawMount {
    pub(crate) fn connect(address: &str) -> io::Result<Self> {
        let mut stream = raw_socket::connect(address, Duration::from_secs(30));
        stream.set_nodelay(true)?;
        let headers = format!("Host: {address}\r\nTransfer-Encoding: chunked\r\n");
        write!(
            stream,
            "POST {PATH}?version={VERSION}&describe HTTP/1.1\r\n{headers}\r\n"
        )?;
        let (mut stream, mut head) = (BufReader::new(stream), String::new());
        while stream.read_line(&mut head)? > 2 {}
        if !head.starts_with("HTTP/1.1 200") {
            return Err(io::Error::other(head));
        }
        let decoder = Decoder::default();
        Ok(Self { stream, decoder })
    }

    /// Sends one chunk of the request. An empty one ends the request.
    pub(crate) fn send_bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        let chunk = [format!("{:x}\r\n", bytes.len()).as_bytes(), bytes, b"\r\n"].concat();
        self.stream.get_mut().write_all(&chunk)
    }

    pub(crate) fn send(&mut self, message: &MountMessage) -> io::Result<()> {
        self.send_bytes(&frame(message))
    }

    /// Fails once the leader has ended the response.
    pub(crate) fn receive(&mut self) -> io::Result<LeaderMessage> {
        loop {
            if let Some(message) = self.decoder.leader_message().unwrap() {
                return Ok(message);
            }
            let mut line = String::new();
            self.stream.read_line(&mut line)?;
            let Ok(length @ 1..) = usize::from_str_radix(line.trim(), 16) else {
                return Err(io::ErrorKind::UnexpectedEof.into());
            };
            let mut chunk = vec![0; length + 2];
            self.stream.read_exact(&mut chunk)?;
            self.decoder.push(&chunk[..length]);
        }
    }

    /// Makes the file `after` the database. Returns the reason if the leader rejects it.
    pub(crate) fn commit(&mut self, before: &Snapshot, after: &[u8]) -> io::Result<Option<String>> {
        self.send(&MountMessage::Lock { reclaims: false })?;
        loop {
            match self.receive()? {
                LeaderMessage::Lock(LockEvent::Granted(_)) => self.submit(before, after)?,
                LeaderMessage::Lock(LockEvent::Revoked(reason)) => {
                    return Err(io::Error::other(reason));
                }
                LeaderMessage::Committed(_) => return Ok(None),
                LeaderMessage::Rejected(reason) => return Ok(Some(reason)),
                _ => self.send(&MountMessage::Heartbeat(
                    wallaby_mount_protocol::Activity::Busy,
                ))?,
            }
        }
    }

    fn submit(&mut self, before: &Snapshot, after: &[u8]) -> io::Result<()> {
        let size = PageSize::DEFAULT;
        let (changed, page_count) = changed_pages(&before.bytes, after, size);
        for pages in changed.chunks(PAGES_BYTES_MAX / size.len()) {
            let pages = pages.iter().map(|(page, image)| Page {
                number: page.number(),
                image: image.to_vec(),
            });
            self.send(&MountMessage::Pages(pages.collect()))?;
        }
        let all = changed_pages(&[], after, size).0.into_iter();
        let hashes = all.map(|(page, image)| PageHash::of(page, image));
        self.send(&MountMessage::Submit(Submission {
            // The same for a retry, and different after each commit.
            sequence: before.data_index,
            base_index: before.data_index,
            page_count: page_count.0,
            hash: hashes.fold(DatabaseHash::default(), DatabaseHash::with).0,
            lease_epoch: None,
        }))
    }
}
