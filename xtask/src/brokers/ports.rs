//! Chooses the ports that brokers listen on.

use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Below the ephemeral range, where an outgoing connection could take a port while its broker is down.
const PORTS: Range<usize> = 10_000..20_000;

/// Returns consecutive ports that are free on loopback.
pub fn free_ports<const N: usize>() -> Result<[u16; N], String> {
    // The ports are not reserved, so each call and each process starts somewhere else.
    static TRIED: AtomicUsize = AtomicUsize::new(0);
    let start = std::process::id() as usize * 64;
    let is_free = |port: &u16| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok();
    (0..100)
        .map(|_| PORTS.start + (start + TRIED.fetch_add(N, Ordering::Relaxed)) % (PORTS.len() - N))
        .map(|first| std::array::from_fn(|index| u16::try_from(first + index).unwrap_or(u16::MAX)))
        .find(|ports| ports.iter().all(is_free))
        .ok_or_else(|| format!("no {N} consecutive ports are free on loopback"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_consecutive_distinct_and_below_the_ephemeral_range() {
        let (first, second) = (free_ports::<4>().unwrap(), free_ports::<4>().unwrap());
        for ports in [first, second] {
            assert_eq!(ports, [0, 1, 2, 3].map(|index| ports[0] + index));
            assert!(ports[0] >= 10_000 && ports[3] < 20_000, "{ports:?}");
        }
        assert!(first[0].abs_diff(second[0]) >= 4, "{first:?}, {second:?}");
    }
}
