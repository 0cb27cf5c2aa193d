use std::io;
use std::path::PathBuf;
use std::sync::Mutex;

use dcap_qvl::tcb_info::TcbStatus;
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

/// Returns a recorded quote or its collateral.
fn read(name: &str) -> Vec<u8> {
    std::fs::read(format!("tests/tdx/{name}")).expect("the recording exists")
}

#[test]
fn real_quotes_verify_against_the_intel_root() {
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
    let measured = machine().platform().unwrap().first_measurements().unwrap();
    let expected = ["MRTD ", "RTMR0", "RTMR1", "RTMR2", "RTMR3"]
        .into_iter()
        .zip(1..);
    let expected: Vec<_> = expected
        .map(|(name, byte)| format!("{name} {}", format!("0{byte}").repeat(48)))
        .collect();
    assert_eq!(measured.to_string(), expected.join("\n"));
}

#[test]
fn collateral_that_was_fetched_on_another_machine_is_accepted() {
    // The two quotes come from machines of the same model.
    let json = read("tdx_quote_td15ex_collateral.json");
    let foreign: Collateral = serde_json::from_slice(&json).unwrap();
    assert!(foreign.pck_certificate_chain.is_some());
    let now = WallTime::from_micros(1_792_022_400_000_000);
    let sent = Evidence::new(now, read("tdx_quote"), &foreign).unwrap();
    let sent = wire::encode(&sent).unwrap();
    let (_, _, collateral): (WallTime, Vec<u8>, String) = wire::decode(&sent).unwrap();
    assert!(!collateral.contains("pck_certificate_chain"));

    let json = String::from_utf8(json).unwrap();
    let sent_by_first_release = wire::encode(&(now, read("tdx_quote"), json)).unwrap();
    let tcb = Tcb::up_to_date().or_out_of_date_for(DAY * 3_650);
    let tdx = Tdx::on(&Platform::new(TrustedServices::default())).with_tcb(tcb);
    for ticket in [sent, sent_by_first_release] {
        tdx.verify(&wire::decode(&ticket).unwrap(), now).unwrap();
    }
}

#[test]
fn quote_without_a_certificate_uses_that_of_the_collateral() {
    let machine = machine();
    let mut quote = machine.quote(&[0; 64]).unwrap();
    let chain = quote.windows(10).position(|it| it == b"-----BEGIN");
    let chain = chain.unwrap();
    let mut collateral = machine.collateral().unwrap();
    collateral.pck_certificate_chain = String::from_utf8(quote[chain..].to_vec()).ok();
    // The type and the length precede the data. Type 3 only identifies the machine.
    quote[chain - 6] = 3;
    let evidence = Evidence::new(NOW, quote, &collateral).unwrap();
    let tdx = Tdx::on(&machine.platform().unwrap());
    tdx.verify(&evidence, NOW).unwrap();
}

#[test]
fn each_tcb_status_requires_its_options_and_ends_with_its_grace_period() {
    use TcbStatus::{
        ConfigurationAndSWHardeningNeeded, ConfigurationNeeded, OutOfDate,
        OutOfDateConfigurationNeeded, Revoked, SWHardeningNeeded, TDRelaunchAdvised,
        TDRelaunchAdvisedConfigurationNeeded, UpToDate,
    };
    let machine = machine();
    let evidence = wire::decode(&ticket(&machine, node(), NOW)).unwrap();
    let tdx = Tdx::on(&machine.platform().unwrap());
    let mut claims = tdx.verify(&evidence, NOW).unwrap();
    let policies = [
        ("strict", Tcb::up_to_date()),
        ("configured", Tcb::up_to_date().or_to_be_configured()),
        ("patient", Tcb::up_to_date().or_out_of_date_for(DAY)),
        (
            "both",
            Tcb::up_to_date()
                .or_out_of_date_for(DAY)
                .or_to_be_configured(),
        ),
    ];
    // The current status, the status at the launch, and the policies that accept them.
    let cases = [
        (UpToDate, UpToDate, "strict configured patient both"),
        (SWHardeningNeeded, SWHardeningNeeded, "configured both"),
        (ConfigurationNeeded, ConfigurationNeeded, "configured both"),
        (
            ConfigurationAndSWHardeningNeeded,
            ConfigurationAndSWHardeningNeeded,
            "configured both",
        ),
        (OutOfDate, OutOfDate, "patient both"),
        (TDRelaunchAdvised, OutOfDate, "patient both"),
        (
            OutOfDateConfigurationNeeded,
            OutOfDateConfigurationNeeded,
            "both",
        ),
        (TDRelaunchAdvisedConfigurationNeeded, OutOfDate, "both"),
        (Revoked, Revoked, ""),
    ];
    for (status, at_launch, expected) in cases {
        claims.tcb.status = status;
        claims.platform.tcb_level.tcb_status = at_launch;
        let accepting = |now: WallTime| {
            let now = now.as_micros() / 1_000_000;
            let accepting = policies
                .iter()
                .filter(|it| it.1.appraise(&claims, now).is_ok());
            Vec::from_iter(accepting.map(|it| it.0)).join(" ")
        };
        assert_eq!(accepting(NOW + DAY), expected, "{status:?}");
        let expected = if rules::has_grace_period(status) {
            ""
        } else {
            expected
        };
        assert_eq!(accepting(NOW + DAY * 2), expected, "{status:?}");
    }
}

/// A quoter that returns the given quotes from the last to the first, and then fails.
struct Recorded(Mutex<Vec<Vec<u8>>>);

impl Quoter for Recorded {
    fn quote(&self, _: &[u8; 64]) -> io::Result<Vec<u8>> {
        let quote = self.0.lock().expect("no thread has panicked").pop();
        quote.ok_or_else(|| io::ErrorKind::TimedOut.into())
    }

    fn collateral(&self) -> io::Result<Collateral> {
        machine().collateral()
    }
}

#[test]
fn only_a_tdx_quote_yields_measurements_and_they_outlast_later_failures() {
    let valid = read("tdx_quote");
    // An SGX quote has the TEE type 0, and a report of 384 instead of 584 bytes.
    let sgx = [
        &valid[..4],
        &[0; 4],
        &valid[8..48],
        &[0; 384],
        &valid[632..],
    ]
    .concat();
    // An attestation report of AMD SEV-SNP starts with its version.
    let amd = [&[2][..], &[0; 1_183]].concat();
    let invalid = [
        (Vec::new(), "is empty"),
        (valid[..700].to_vec(), "is malformed"),
        (amd, "is malformed"),
        (sgx, "not a TDX quote"),
    ];
    for (quote, expected) in invalid {
        let platform = Platform::new(Recorded(Mutex::new(vec![valid.clone(), quote])));
        let error = platform.first_measurements().unwrap_err().to_string();
        assert!(error.contains(expected), "{error} lacks {expected}");
        let measurements = platform.quote(&[0; 64]).unwrap().measurements;
        assert!(platform.quote(&[0; 64]).is_err());
        assert_eq!(platform.first_measurements().unwrap(), measurements);
    }
}

#[test]
fn own_measurements_apply_once_a_quote_succeeds_after_a_failure() {
    let machine = machine();
    let quotes = vec![machine.quote(&[0; 64]).unwrap(), Vec::new()];
    let local = Platform::new(Recorded(Mutex::new(quotes)));
    let trusting = Tdx::on(&machine.platform().unwrap());
    let same_kernel = || trusting.clone().require_own(&local, Register::Rtmr1);
    let early = same_kernel();
    let peer = ticket(&machine, node(), NOW);
    let reason = validate(&early, &peer, NOW).unwrap_err();
    assert!(reason.contains("has not obtained a quote"), "{reason}");

    local.quote(&[0; 64]).unwrap();
    validate(&early, &peer, NOW).unwrap();
    // Two handles of one group must have the same settings.
    assert_eq!(early.settings(), same_kernel().settings());
    let expected = trusting.clone().require_rtmr1(measurement(3));
    assert_eq!(early.settings(), expected.settings());
    let replaced = early.require_rtmr1(measurement(9));
    let reason = validate(&replaced, &peer, NOW).unwrap_err();
    assert!(reason.contains("RTMR1 is 0303"), "{reason}");
}

fn new_directory(name: &str) -> PathBuf {
    let name = format!("smalti-tdx-{name}-{}", std::process::id());
    let directory = std::env::temp_dir().join(name);
    std::fs::create_dir_all(&directory).expect("the directory can be created");
    directory
}

#[test]
fn quotes_are_requested_only_from_the_tdx_driver() {
    let folder = new_directory("driver");
    let request = || platform::request_quote(&folder, &[7; 64]).map_err(|it| it.to_string());
    std::fs::write(folder.join("outblob"), "quote").unwrap();
    assert!(request().unwrap_err().contains("provider"));
    std::fs::write(folder.join("provider"), "sev_guest\n").unwrap();
    assert!(request().unwrap_err().contains("with sev_guest instead"));
    std::fs::write(folder.join("provider"), "tdx_guest\n").unwrap();
    assert_eq!(request().unwrap(), b"quote");
    assert_eq!(std::fs::read(folder.join("inblob")).unwrap(), [7; 64]);
    std::fs::remove_dir_all(folder).unwrap();
}

#[test]
fn collateral_loads_as_editors_save_it_or_fails_with_a_short_reason() {
    let folder = new_directory("collateral");
    let file = folder.join("collateral.json");
    let load = |bytes: &[u8]| {
        std::fs::write(&file, bytes).unwrap();
        let loaded = TrustedServices::with_collateral(&file).collateral();
        loaded.map_err(|error| error.to_string())
    };
    let collateral = machine().collateral().unwrap();
    let json = serde_json::to_string_pretty(&collateral).unwrap();
    let edited = format!("\u{feff}{}\r\n", json.replace('\n', "\r\n"));
    assert_eq!(load(edited.as_bytes()), Ok(collateral));
    let utf16 = Vec::from_iter(edited.encode_utf16().flat_map(u16::to_le_bytes));
    let encoded_twice = serde_json::to_vec(&json).unwrap();
    for (bytes, expected) in [
        (utf16, "UTF-8"),
        (encoded_twice, "invalid type: string"),
        (b"{}".to_vec(), "missing field"),
        (Vec::new(), "not TDX collateral"),
    ] {
        let error = load(&bytes).unwrap_err();
        assert!(
            error.contains("collateral.json: ") && error.contains(expected),
            "{error}"
        );
        assert!(error.len() < 600, "{error}");
    }
    std::fs::remove_dir_all(folder).unwrap();
}

#[test]
fn variable_of_the_collateral_follows_the_rule_for_settings() {
    let load = |value: &str| TrustedServices::from_variable(value.as_ref()).collateral();
    load("tests/tdx/tdx_quote_collateral.json").unwrap();
    let error = load("\"tests/tdx/tdx_quote_collateral.json\"").unwrap_err();
    let expected = "SMALTI_TDX_COLLATERAL: the value begins with a quote";
    assert!(error.to_string().contains(expected), "{error}");
}
