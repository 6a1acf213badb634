//! The minimal Ethernet frame handling that the switch needs.

use crate::seed::Random;

/// The MAC address of a switch port. The first byte marks it as locally administered unicast.
pub(super) fn hardware_address(subnet: u8, port: usize) -> [u8; 6] {
    let port = u8::try_from(port).expect("too many switch ports");
    [0x02, b'W', b'A', b'L', subnet, port]
}

/// Returns the destination port of a frame, or `None` for broadcast, multicast (such as IPv6
/// announcements) and foreign addresses.
pub(super) fn destination(frame: &[u8], subnet: u8) -> Option<usize> {
    let port = usize::from(*frame.get(5)?);
    (frame[..6] == hardware_address(subnet, port)).then_some(port)
}

/// Flips one bit of a frame. For UDP, the bit is in the payload and the checksum is cleared, so
/// that the kernel delivers the datagram and the application must detect the corruption. The kernel
/// drops other corrupt frames itself.
pub(super) fn corrupt(frame: &mut [u8], random: &mut Random) {
    let payload = match udp(frame) {
        Some(header) => {
            // Zero means "no checksum" (RFC 768).
            frame[header + 6..header + 8].fill(0);
            header + 8
        }
        None => ETHERNET_BYTES,
    };
    if payload < frame.len() {
        let at = payload + random.below(frame.len() - payload);
        frame[at] ^= 1 << random.below(8);
    }
}

/// Returns the offset of the UDP header, if the frame is an unfragmented IPv4 UDP datagram.
fn udp(frame: &[u8]) -> Option<usize> {
    let is_ipv4 = frame.get(12..14)? == [0x08, 0x00] && frame.get(14)? >> 4 == 4;
    let is_whole = u16::from_be_bytes([*frame.get(20)?, *frame.get(21)?]) & 0x3fff == 0;
    let is_udp = *frame.get(23)? == 17;
    let header = ETHERNET_BYTES + usize::from(frame[14] & 0x0f) * 4;
    (is_ipv4 && is_whole && is_udp && frame.len() > header + 8).then_some(header)
}

/// The size of the Ethernet header: destination, source and EtherType.
const ETHERNET_BYTES: usize = 14;

#[cfg(test)]
mod tests {
    use super::*;

    /// A four-byte datagram from port 1 to port 2 of subnet 7.
    fn datagram() -> Vec<u8> {
        let mut frame = hardware_address(7, 2).to_vec();
        frame.extend(hardware_address(7, 1));
        frame.extend([0x08, 0x00]);
        frame.extend([0x45, 0, 0, 32, 0, 0, 0x40, 0, 64, 17, 0, 0]);
        frame.extend([198, 18, 7, 2, 198, 18, 7, 3]);
        frame.extend([0x10, 0, 0x20, 0, 0, 12, 0xab, 0xcd]);
        frame.extend(b"data");
        frame
    }

    #[test]
    fn parses_destination_port() {
        let mut frame = datagram();
        assert_eq!(destination(&frame, 7), Some(2));
        assert_eq!(destination(&frame, 8), None);
        assert_eq!(destination(&frame[..5], 7), None);
        frame[..6].fill(0xff);
        assert_eq!(destination(&frame, 7), None);
    }

    #[test]
    fn udp_corruption_flips_payload_bit_and_clears_checksum() {
        let mut random = Random::new(1);
        for _ in 0..100 {
            let mut frame = datagram();
            corrupt(&mut frame, &mut random);
            let end = frame.len() - 4;
            assert_eq!(frame[end - 2..end], [0, 0]);
            assert_eq!(frame[..end - 2], datagram()[..end - 2]);
            let flipped: u32 = frame[end..]
                .iter()
                .zip(b"data")
                .map(|(one, other)| (one ^ other).count_ones())
                .sum();
            assert_eq!(flipped, 1);
        }
    }

    #[test]
    fn non_udp_corruption_preserves_ethernet_header() {
        let mut random = Random::new(1);
        for length in 0..60 {
            let mut frame = vec![0x55; length];
            corrupt(&mut frame, &mut random);
            let flipped: u32 = frame.iter().map(|byte| (byte ^ 0x55).count_ones()).sum();
            assert_eq!(flipped, u32::from(length > ETHERNET_BYTES));
            assert!(frame.iter().take(ETHERNET_BYTES).all(|&byte| byte == 0x55));
        }
    }
}
