use smalti_base::id::{NetworkId, PeerId, SecretKey};
use smalti_base::time::{Duration, WallTime};
use smalti_base::wire;
use smalti_core::discovery::{PeerAddr, PeerEntry};
use smalti_core::tickets::{Expiration, Holder, TicketValidator};

use super::evidence::{Evidence, report_data};
use super::*;

const DAY: Duration = Duration::from_secs(86_400);
const NOW: WallTime = WallTime::from_micros(1_800_000_000_000_000);

fn node() -> PeerId {
    SecretKey::from("node").peer_id()
}

fn measurement(byte: u8) -> Measurement {
    Measurement([byte; 48])
}

fn machine() -> SoftwarePlatform {
    let measured = Measurements::new([1, 2, 3, 4, 5].map(measurement));
    SoftwarePlatform::new(measured)
        .expect("keys can be generated")
        .at(NOW)
}

/// Returns the ticket of a node on `machine`.
fn ticket(machine: &SoftwarePlatform, peer: PeerId, generated_at: WallTime) -> Vec<u8> {
    let data = report_data(&peer, &NetworkId::from("net"), generated_at);
    let quote = machine.quote(&data);
    let collateral = machine.collateral();
    let evidence = Evidence::new(
        generated_at,
        quote.expect("the machine generates quotes"),
        &collateral.expect("the machine has collateral"),
    );
    wire::encode(&evidence.expect("it is JSON")).expect("it can be encoded")
}

fn validate(tdx: &Tdx, ticket: &[u8], now: WallTime) -> Result<Expiration, String> {
    let entry = PeerEntry::new(NetworkId::from("net"), PeerAddr::new(node(), []));
    let result = tdx.validate(ticket, &Holder::new(&entry, now));
    result.map_err(|error| error.to_string())
}

#[test]
fn quote_is_valid_only_for_its_node_until_the_collateral_expires() {
    let machine = machine();
    let tdx = Tdx::on(&machine.platform().unwrap());
    let own = ticket(&machine, node(), NOW);
    assert_eq!(
        validate(&tdx, &own, NOW),
        Ok(Expiration::At(NOW + DAY * 30))
    );
    let brief = tdx.clone().with_max_age(DAY);
    assert_eq!(validate(&brief, &own, NOW), Ok(Expiration::At(NOW + DAY)));
    let refused = |tdx: &Tdx, ticket: &[u8], now, expected: &str| {
        let reason = validate(tdx, ticket, now).unwrap_err();
        assert!(reason.contains(expected), "{reason} lacks {expected}");
    };
    let stolen = ticket(&machine, SecretKey::from("other").peer_id(), NOW);
    refused(&tdx, &stolen, NOW, "generated for another node");
    refused(&tdx, &own, NOW + DAY * 31, "Expired");
    refused(&tdx, b"nonsense", NOW, "not a quote");
    let early = ticket(&machine, node(), NOW + DAY);
    refused(&tdx, &early, NOW, "from the future");
    // Intel's root does not certify the software platform.
    let intel = Tdx::on(&Platform::new(TrustedServices::default()));
    refused(&intel, &own, NOW, "quote verification failed");
}

#[test]
fn machine_defects_are_detected() {
    let cases = [
        (Defect::Debug, "Debug mode"),
        (Defect::OutOfDate, "OutOfDate"),
        (Defect::TcbRevoked, "Revoked"),
        (Defect::KeyRevoked, "Revoked"),
    ];
    let machine = machine();
    let tdx = Tdx::on(&machine.platform().unwrap());
    for (defect, expected) in cases {
        let ticket = ticket(&machine.clone().with(defect), node(), NOW);
        let reason = validate(&tdx, &ticket, NOW).unwrap_err();
        assert!(reason.contains(expected), "{defect:?}: {reason}");
    }
    let outdated = ticket(&machine.with(Defect::OutOfDate), node(), NOW);
    let patient = Tcb::up_to_date().or_out_of_date_for(DAY * 20);
    let with_tcb = |tcb: Tcb, now| validate(&tdx.clone().with_tcb(tcb), &outdated, now);
    assert!(with_tcb(patient.clone(), NOW + DAY * 19).is_ok());
    assert!(
        with_tcb(patient.clone(), NOW + DAY * 21)
            .unwrap_err()
            .contains("too old")
    );
    let picky = patient.clone().reject_advisory("INTEL-SA-00001");
    assert!(with_tcb(picky, NOW).unwrap_err().contains("INTEL-SA-00001"));
    assert!(with_tcb(patient.with_min_evaluation(18), NOW).is_err());
}

#[test]
fn only_required_measurements_are_accepted() {
    let machine = machine();
    let tdx = || Tdx::on(&machine.platform().unwrap());
    let own = ticket(&machine, node(), NOW);
    let all = tdx()
        .require_mrtd(measurement(1))
        .require_rtmr3(measurement(5));
    assert!(validate(&all, &own, NOW).is_ok());
    let another = all.require_rtmr2(measurement(9));
    assert!(
        validate(&another, &own, NOW)
            .unwrap_err()
            .contains("RTMR2 is 0404")
    );
    let variant = Variant::new().require(Register::Rtmr2, measurement(4));
    assert!(validate(&another.allow_variant(variant), &own, NOW).is_ok());
    // This process does not run in a trust domain.
    assert!(
        validate(&tdx().require_own_mrtd(), &own, NOW)
            .unwrap_err()
            .contains("does not run in a trust domain")
    );
}

#[test]
fn real_quotes_verify_against_the_intel_root() {
    let read = |name: &str| std::fs::read(format!("tests/tdx/{name}")).unwrap();
    let tdx = Tdx::on(&Platform::new(TrustedServices::default()));
    let verify = |name: &str, at: u64| {
        let collateral = read(&format!("{name}_collateral.json"));
        let collateral = serde_json::from_slice(&collateral).unwrap();
        let evidence = Evidence::new(NOW, read(name), &collateral).unwrap();
        let verified = tdx.verify(&evidence, WallTime::from_micros(at * 1_000_000));
        verified.map(drop).map_err(|error| error.to_string())
    };
    // The timestamp for each quote is one day after its collateral was issued.
    assert_eq!(verify("tdx_quote", 1_750_414_563), Ok(()));
    assert_eq!(verify("tdx_quote_td15ex", 1_791_504_586), Ok(()));
    let late = verify("tdx_quote", 1_750_414_563 + 90 * 86_400).unwrap_err();
    assert!(late.contains("expired"), "{late}");
    let outdated = verify("tdx_quote_outdated", 1_771_498_731).unwrap_err();
    assert!(outdated.contains("No matching TCB level"), "{outdated}");
}

#[test]
fn quote_with_a_modified_signed_byte_is_rejected() {
    let machine = machine();
    let tdx = Tdx::on(&machine.platform().unwrap());
    let evidence = ticket(&machine, node(), NOW);
    let quote = machine.quote(&[0; 64]).unwrap();
    // Flip bits only in the header, report, signature and key. The certificates are excluded,
    // because changing some bytes of their text has no effect.
    let begin = evidence
        .windows(48)
        .position(|it| *it == quote[..48])
        .unwrap();
    for at in (begin..begin + 48 + 584 + 4 + 128).step_by(7) {
        let mut changed = evidence.clone();
        changed[at] ^= 1;
        assert!(
            validate(&tdx, &changed, NOW).is_err(),
            "at byte {}",
            at - begin
        );
    }
}

#[test]
fn a_node_prints_the_measurements_of_its_platform() {
    let measured = node::measurements_on(&machine().platform().unwrap()).unwrap();
    let expected = ["MRTD ", "RTMR0", "RTMR1", "RTMR2", "RTMR3"]
        .into_iter()
        .zip(1..);
    let expected: Vec<_> = expected
        .map(|(name, byte)| format!("{name} {}", format!("0{byte}").repeat(48)))
        .collect();
    assert_eq!(measured.to_string(), expected.join("\n"));
}
