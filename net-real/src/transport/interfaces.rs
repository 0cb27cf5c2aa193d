//! Determines the addresses at which a socket is reachable.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// The maximum number of addresses that an endpoint announces and that a dial tries.
pub(super) const ADDRESSES_MAX: usize = 16;

/// The name prefixes of interfaces that lead to local containers and virtual machines.
const BRIDGES: [&str; 12] = [
    "docker", "podman", "br-", "bridge", "virbr", "veth", "cni", "cali", "flannel", "lxc", "vmnet",
    "vboxnet",
];

/// Returns the addresses of the interfaces that are up. Those of the default routes come first, and
/// those of container bridges come last.
pub(crate) fn interface_addresses() -> Vec<IpAddr> {
    match if_addrs::get_if_addrs() {
        Ok(mut interfaces) => {
            interfaces.retain(|interface| interface.is_oper_up() || interface.is_loopback());
            let routed = [
                source_address_for(Ipv4Addr::UNSPECIFIED.into(), [192, 0, 2, 1].into()),
                source_address_for(
                    Ipv6Addr::UNSPECIFIED.into(),
                    [0x2001, 0xdb8, 0, 0, 0, 0, 0, 1].into(),
                ),
            ];
            interfaces.sort_by_key(|interface| {
                let is_routed = routed.contains(&Some(interface.ip()));
                let is_bridge = BRIDGES.iter().any(|it| interface.name.starts_with(it));
                (!is_routed, is_bridge)
            });
            interfaces.iter().map(if_addrs::Interface::ip).collect()
        }
        Err(error) => {
            tracing::warn!(
                %error,
                "failed to list the network interfaces; announcing only loopback"
            );
            vec![Ipv4Addr::LOCALHOST.into()]
        }
    }
}

/// Returns the source address for packets to `destination`, or `None` if there is no route. No
/// packet is sent, because the operating system chooses the address when the socket is connected.
fn source_address_for(any: IpAddr, destination: IpAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((destination, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Returns the addresses at which peers can reach a socket bound to `bound`, best first. `in_use`
/// lists the local addresses at which packets have arrived.
///
/// A specific address is returned unchanged. An unspecified address expands to the addresses in
/// `interfaces`, which both local and remote nodes can reach. Loopback refers to a different host
/// on every other machine, so it is included only if there is no other address.
pub(super) fn reachable(
    bound: SocketAddr,
    interfaces: &[IpAddr],
    in_use: &[IpAddr],
) -> Vec<SocketAddr> {
    if !bound.ip().is_unspecified() {
        return vec![super::connection::canonical(bound)];
    }
    let mut ranked: Vec<(u8, IpAddr)> = Vec::new();
    for ip in interfaces {
        if bound.is_ipv4() && ip.is_ipv6() {
            continue;
        }
        if let Some(rank) = rank(*ip)
            && !ranked.contains(&(rank, *ip))
        {
            ranked.push((rank, *ip));
        }
    }
    // The sort is stable, so the interfaces keep their order within a rank.
    ranked.sort_by_key(|(rank, _)| *rank);
    let best = ranked.first().map_or(LOOPBACK, |(rank, _)| *rank);
    ranked.retain(|(rank, _)| *rank < LOOPBACK || *rank == best);
    // Prefer addresses at which a peer has already reached this node.
    ranked.sort_by_key(|(_, ip)| !in_use.contains(ip));
    while ranked.len() > ADDRESSES_MAX {
        remove_least_useful(&mut ranked);
    }
    ranked
        .into_iter()
        .map(|(_, ip)| SocketAddr::new(ip, bound.port()))
        .collect()
}

/// Removes the last address of the family (IPv4 or IPv6) that has more addresses. This preserves
/// the addresses of the rarer family, which may be the only ones that a peer can reach.
fn remove_least_useful(ranked: &mut Vec<(u8, IpAddr)>) {
    let ipv4 = ranked.iter().filter(|(_, ip)| ip.is_ipv4()).count();
    let is_ipv4 = 2 * ipv4 > ranked.len();
    if let Some(last) = ranked.iter().rposition(|(_, ip)| ip.is_ipv4() == is_ipv4) {
        ranked.remove(last);
    }
}

/// The rank of loopback addresses, which is the worst.
const LOOPBACK: u8 = 3;

/// Returns the rank of an address, with lower being better, or `None` if it cannot be dialled. IPv4
/// ranks before IPv6, because in private networks it is usually the deliberately configured family.
fn rank(ip: IpAddr) -> Option<u8> {
    match ip {
        IpAddr::V4(ip) if ip.is_loopback() => Some(LOOPBACK),
        IpAddr::V4(ip) if ip.is_link_local() => Some(2),
        IpAddr::V4(ip) => (!ip.is_unspecified() && !ip.is_multicast()).then_some(0),
        IpAddr::V6(Ipv6Addr::LOCALHOST) => Some(LOOPBACK),
        // Link-local addresses are unusable without a scope on the dialer's host.
        IpAddr::V6(ip) if ip.is_unicast_link_local() => None,
        IpAddr::V6(ip) => (!ip.is_unspecified() && !ip.is_multicast()).then_some(1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(bound: &str, interfaces: &[&str]) -> Vec<String> {
        in_use(bound, interfaces, &[])
    }

    fn in_use(bound: &str, interfaces: &[&str], in_use: &[&str]) -> Vec<String> {
        let parse = |ips: &[&str]| ips.iter().map(|ip| ip.parse().unwrap()).collect();
        let interfaces: Vec<_> = parse(interfaces);
        let in_use: Vec<_> = parse(in_use);
        reachable(bound.parse().unwrap(), &interfaces, &in_use)
            .iter()
            .map(SocketAddr::to_string)
            .collect()
    }

    const MACHINE: [&str; 5] = ["127.0.0.1", "::1", "2001:db8::7", "fe80::1", "192.0.2.7"];

    #[test]
    fn unspecified_address_expands_to_interface_addresses() {
        assert_eq!(
            addresses("[::]:7000", &MACHINE),
            ["192.0.2.7:7000", "[2001:db8::7]:7000"]
        );
        assert_eq!(addresses("0.0.0.0:7000", &MACHINE), ["192.0.2.7:7000"]);
    }

    #[test]
    fn loopback_is_announced_if_there_is_no_other_address() {
        assert_eq!(
            addresses("[::]:7000", &MACHINE[..2]),
            ["127.0.0.1:7000", "[::1]:7000"]
        );
        assert_eq!(addresses("0.0.0.0:7000", &MACHINE[..2]), ["127.0.0.1:7000"]);
    }

    #[test]
    fn specific_address_is_announced_unchanged() {
        assert_eq!(addresses("127.0.0.1:7000", &MACHINE), ["127.0.0.1:7000"]);
        assert_eq!(addresses("[::1]:7000", &MACHINE), ["[::1]:7000"]);
        assert_eq!(
            addresses("[::ffff:192.0.2.7]:7000", &MACHINE),
            ["192.0.2.7:7000"]
        );
    }

    #[test]
    fn link_local_addresses_come_last_and_duplicates_are_removed() {
        assert_eq!(
            addresses(
                "[::]:1",
                &["169.254.1.1", "2001:db8::7", "192.0.2.7", "192.0.2.7"]
            ),
            ["192.0.2.7:1", "[2001:db8::7]:1", "169.254.1.1:1"]
        );
    }

    #[test]
    fn number_of_addresses_is_bounded() {
        let many: Vec<String> = (0..40).map(|n| format!("192.0.2.{n}")).collect();
        let many: Vec<&str> = many.iter().map(String::as_str).collect();
        assert_eq!(addresses("0.0.0.0:1", &many).len(), ADDRESSES_MAX);
    }

    #[test]
    fn addresses_in_use_come_first_and_are_never_omitted() {
        let mut all: Vec<String> = (0..20).map(|n| format!("172.17.{n}.1")).collect();
        all.extend(["10.9.0.2".to_owned(), "fd09::2".to_owned()]);
        let all: Vec<&str> = all.iter().map(String::as_str).collect();
        let unknown = addresses("[::]:1", &all);
        assert_eq!(unknown.len(), ADDRESSES_MAX);
        assert!(
            unknown.contains(&"[fd09::2]:1".to_owned()),
            "the only IPv6 address is missing: {unknown:?}"
        );
        let known = in_use("[::]:1", &all, &["10.9.0.2"]);
        assert_eq!((&*known[0], known.len()), ("10.9.0.2:1", ADDRESSES_MAX));
        let known = in_use("[::]:1", &all, &["fd09::2", "127.0.0.1"]);
        assert_eq!((&*known[0], known.len()), ("[fd09::2]:1", ADDRESSES_MAX));
        let after_removal = in_use("[::]:1", &MACHINE, &["10.9.0.2"]);
        assert_eq!(after_removal, addresses("[::]:1", &MACHINE));
    }

    #[test]
    fn this_machine_has_an_address() {
        let interfaces = interface_addresses();
        let bound = SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), 1);
        assert!(!reachable(bound, &interfaces, &[]).is_empty());
    }
}
