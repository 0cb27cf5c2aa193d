//! The DNS messages of the loopback responder (RFC 1035, section 4, and RFC 6763).
//!
//! Each node has its own responder or daemon, so all records of a response describe one node, and
//! the parser can skip their names.

use std::net::{IpAddr, SocketAddr};

use smalti_base::id::PeerId;
use smalti_core::discovery::PeerAddr;

use super::{NETWORK, PEER, SERVICE, instance_label};

const TYPE_A: u16 = 1;
const TYPE_PTR: u16 = 12;
const TYPE_TXT: u16 = 16;
const TYPE_AAAA: u16 = 28;
const TYPE_SRV: u16 = 33;
const CLASS_IN: u16 = 1;
const FLAG_RESPONSE: u16 = 0x8000;
const FLAG_AUTHORITATIVE: u16 = 0x0400;
const HEADER_LEN: usize = 12;
pub(super) const TTL_SECONDS: u32 = 120;

/// Returns a query for all nodes.
pub(super) fn query() -> Vec<u8> {
    let header = words(&[0, 0, 1, 0, 0, 0]);
    [header, name(SERVICE), words(&[TYPE_PTR, CLASS_IN])].concat()
}

/// Returns whether `packet` is a query for all nodes.
pub(super) fn is_query(packet: &[u8]) -> bool {
    let flags = Reader(packet.get(2..).unwrap_or_default()).word();
    let questions = packet.get(HEADER_LEN..).unwrap_or_default();
    flags.is_some_and(|it| it & FLAG_RESPONSE == 0) && questions.starts_with(&name(SERVICE))
}

/// Returns the response that describes `peer`. `network` is the digest of its network.
pub(super) fn announcement(network: &str, peer: PeerId, address: SocketAddr) -> Vec<u8> {
    let label = instance_label(peer);
    let instance = name(&format!("{label}.{SERVICE}"));
    let host = name(&format!("{label}.local."));
    let target = [words(&[0, 0, address.port()]), host.clone()].concat();
    let properties = [format!("{NETWORK}={network}"), format!("{PEER}={peer}")];
    let properties = strings(properties.iter().map(String::as_str));
    [
        words(&[0, FLAG_RESPONSE | FLAG_AUTHORITATIVE, 0, 4, 0, 0]),
        record(&name(SERVICE), TYPE_PTR, &instance),
        record(&instance, TYPE_SRV, &target),
        record(&instance, TYPE_TXT, &properties),
        match address.ip() {
            IpAddr::V4(ip) => record(&host, TYPE_A, &ip.octets()),
            IpAddr::V6(ip) => record(&host, TYPE_AAAA, &ip.octets()),
        },
    ]
    .concat()
}

/// Returns the node of `network` that `packet` announces, with its loopback addresses. Returns
/// `None` for any other packet, including a malformed one.
pub(super) fn announced_peer(packet: &[u8], network: &str) -> Option<PeerAddr> {
    let mut reader = Reader(packet);
    reader.word()?;
    if reader.word()? & FLAG_RESPONSE == 0 {
        return None;
    }
    let questions = reader.word()?;
    let sections = [reader.word()?, reader.word()?, reader.word()?];
    for _ in 0..questions {
        reader.skip_name()?;
        reader.take(4)?;
    }
    let mut port = None;
    let mut properties = Vec::new();
    let mut ips = Vec::<IpAddr>::new();
    for _ in sections.into_iter().flat_map(|count| 0..count) {
        reader.skip_name()?;
        let kind = reader.word()?;
        reader.word()?;
        let is_withdrawn = reader.take(4)? == [0; 4];
        let len = reader.word()?;
        let data = reader.take(len.into())?;
        match kind {
            _ if is_withdrawn => {}
            TYPE_A => ips.push(<[u8; 4]>::try_from(data).ok()?.into()),
            TYPE_AAAA => ips.push(<[u8; 16]>::try_from(data).ok()?.into()),
            TYPE_SRV => port = Reader(data.get(4..)?).word(),
            TYPE_TXT => {
                let mut data = Reader(data);
                properties.extend(std::iter::from_fn(|| data.string()));
            }
            _ => {}
        }
    }
    let property = |key: &str| {
        let mut texts = properties.iter().filter_map(|it| str::from_utf8(it).ok());
        texts.find_map(|text| text.strip_prefix(key)?.strip_prefix('='))
    };
    let port = port?;
    ips.retain(IpAddr::is_loopback);
    if ips.is_empty() || property(NETWORK)? != network {
        return None;
    }
    let addresses = ips.into_iter().map(|ip| SocketAddr::new(ip, port));
    Some(PeerAddr::new(property(PEER)?.parse().ok()?, addresses))
}

fn words(words: &[u16]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_be_bytes()).collect()
}

/// Prefixes each string with its length, which must be below 256.
fn strings<'a>(strings: impl Iterator<Item = &'a str>) -> Vec<u8> {
    let prefixed = |it: &'a str| std::iter::once(it.len() as u8).chain(it.bytes());
    strings.flat_map(prefixed).collect()
}

/// Encodes a name that ends with a dot.
fn name(name: &str) -> Vec<u8> {
    strings(name.split('.'))
}

fn record(name: &[u8], kind: u16, data: &[u8]) -> Vec<u8> {
    let ttl = TTL_SECONDS.to_be_bytes();
    let len = words(&[data.len() as u16]);
    [name, &words(&[kind, CLASS_IN]), &ttl, &len, data].concat()
}

/// The unread part of a packet. Each method returns `None` if the packet ends too early.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        self.0.split_off(..len)
    }

    fn word(&mut self) -> Option<u16> {
        Some(u16::from_be_bytes(self.take(2)?.try_into().ok()?))
    }

    fn string(&mut self) -> Option<&'a [u8]> {
        let len = *self.take(1)?.first()?;
        self.take(len.into())
    }

    /// Skips a name, which ends with an empty label or with a pointer of two bytes.
    fn skip_name(&mut self) -> Option<()> {
        while *self.0.first()? < 0xc0 {
            if self.string()?.is_empty() {
                return Some(());
            }
        }
        self.take(2).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: PeerId = PeerId::from_bytes([7; 32]);

    #[test]
    fn only_the_loopback_addresses_of_the_own_network_are_found() {
        for (address, is_found) in [
            ("127.0.0.2:9", true),
            ("[::1]:9", true),
            ("192.0.2.1:9", false),
        ] {
            let address = address.parse().unwrap();
            let packet = announcement("ours", ID, address);
            let expected = is_found.then(|| PeerAddr::new(ID, [address]));
            assert_eq!(announced_peer(&packet, "ours"), expected);
            assert_eq!(announced_peer(&packet, "theirs"), None);
            assert!(!is_query(&packet));
        }
        assert!(is_query(&query()));
    }

    #[test]
    fn malformed_packets_are_ignored() {
        let packet = announcement("ours", ID, "127.0.0.1:9".parse().unwrap());
        for index in 0..packet.len() {
            assert_eq!(announced_peer(&packet[..index], "ours"), None);
            assert!(!is_query(&packet[..index]));
            for byte in [0, 0x3f, 0xc0, 0xff] {
                let mut damaged = packet.clone();
                damaged[index] = byte;
                let found = announced_peer(&damaged, "ours").map(|peer| peer.addresses);
                assert!(found.iter().flatten().all(|it| it.ip().is_loopback()));
            }
        }
    }
}
