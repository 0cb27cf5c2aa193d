//! A software TDX platform for tests and demonstrations. It signs quotes with keys certified by a
//! self-signed root, so its quotes prove nothing.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use dcap_qvl::QuoteCollateralV3;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CustomExtension, DnType,
    IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SerialNumber,
};
use ring::digest;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _};
use rustls::pki_types::PrivatePkcs8KeyDer;
use smalti_base::time::{Duration, WallTime};
use smalti_base::wire;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::measurement::{Measurement, Measurements, Register};
use super::platform::{Platform, Quoter};

/// The lifetime of Intel's collateral.
const COLLATERAL_LIFETIME: Duration = Duration::from_secs(30 * 86_400);
/// The OID of Intel's certificate extension that identifies the CPU (1.2.840.113741.1.13.1).
const SGX_EXTENSION: &[u64] = &[1, 2, 840, 113_741, 1, 13, 1];
/// The DER encoding of `SGX_EXTENSION`, which is the prefix of the OIDs of its fields.
const SGX_OID: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf8, 0x4d, 0x01, 0x0d, 0x01];
const FMSPC: [u8; 6] = [0x50, 0x80, 0x6f, 0, 0, 0];
const QE_VENDOR: [u8; 16] = [
    0x93, 0x9a, 0x72, 0x33, 0xf7, 0x9c, 0x4c, 0xa9, 0x94, 0x0a, 0x0d, 0xb3, 0x95, 0x7f, 0x06, 0x07,
];

/// A simulated defect of a machine, for testing validators.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Defect {
    /// The machine has no defect.
    #[default]
    None,
    /// The trust domain is in debug mode.
    Debug,
    /// The machine lacks security updates.
    OutOfDate,
    /// The machine's TCB level has been revoked.
    TcbRevoked,
    /// The machine's certificate has been revoked.
    KeyRevoked,
}

/// A simulated TDX machine for tests and demonstrations.
///
/// Quotes are signed with keys certified by a self-signed root, so they prove nothing.
///
/// # Examples
/// ```no_run
/// use smalti::tickets::tdx::{Measurements, SoftwarePlatform, Tdx, TdxNode};
///
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// let platform = SoftwarePlatform::new(Measurements::default())?.platform()?;
/// let validator = Tdx::on(&platform);
/// network.tdx().on(platform).install_own_ticket().await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct SoftwarePlatform {
    measurements: Measurements,
    defect: Defect,
    now: Option<WallTime>,
    keys: Arc<PlatformKeys>,
}

impl std::fmt::Debug for SoftwarePlatform {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SoftwarePlatform").finish_non_exhaustive()
    }
}

/// The keys of the machine and of its certificate authorities.
struct PlatformKeys {
    root: DualKey,
    authority: DualKey,
    machine: DualKey,
    tcb_signing: DualKey,
    attestation: DualKey,
}

/// A key in two representations. `certifying` signs certificates, and `signing` signs quotes and
/// collateral.
struct DualKey {
    certifying: KeyPair,
    signing: EcdsaKeyPair,
    pkcs8: Vec<u8>,
}

impl DualKey {
    fn generate() -> io::Result<Self> {
        let kind = &ECDSA_P256_SHA256_FIXED_SIGNING;
        let random = SystemRandom::new();
        let pkcs8 = EcdsaKeyPair::generate_pkcs8(kind, &random).map_err(other)?;
        Self::read(pkcs8.as_ref().to_vec())
    }

    fn read(pkcs8: Vec<u8>) -> io::Result<Self> {
        let kind = &ECDSA_P256_SHA256_FIXED_SIGNING;
        let random = SystemRandom::new();
        let signing = EcdsaKeyPair::from_pkcs8(kind, &pkcs8, &random);
        let der = PrivatePkcs8KeyDer::from(&pkcs8[..]);
        let certifying = KeyPair::from_pkcs8_der_and_sign_algo(&der, &PKCS_ECDSA_P256_SHA256);
        Ok(Self {
            certifying: certifying.map_err(other)?,
            signing: signing.map_err(other)?,
            pkcs8,
        })
    }

    /// Signs `message`, returning the fixed-length signature format that quotes use.
    fn sign(&self, message: &[u8]) -> io::Result<Vec<u8>> {
        let signature = self.signing.sign(&SystemRandom::new(), message);
        Ok(signature.map_err(other)?.as_ref().to_vec())
    }
}

fn other(error: impl std::fmt::Display) -> io::Error {
    io::Error::other(error.to_string())
}

impl SoftwarePlatform {
    /// Creates a machine whose trust domain has the given measurements.
    ///
    /// The machine has a new root certificate, which no other platform trusts.
    ///
    /// # Errors
    /// Fails if the operating system's random number generator fails.
    pub fn new(measurements: Measurements) -> io::Result<Self> {
        let keys = [(); 5].map(|()| DualKey::generate());
        Self::with_keys(keys, measurements)
    }

    /// Creates a machine with the keys stored in `file`, generating the file if it does not exist.
    ///
    /// Machines with the same keys accept each other's quotes.
    ///
    /// # Errors
    /// Fails if the file cannot be read or written, or does not contain valid keys.
    pub fn stored_in(file: impl AsRef<Path>, measurements: Measurements) -> io::Result<Self> {
        match fs::read(&file) {
            Ok(bytes) => {
                let keys: [Vec<u8>; 5] = wire::decode(&bytes).map_err(other)?;
                Self::with_keys(keys.map(DualKey::read), measurements)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let machine = Self::new(measurements)?;
                let PlatformKeys {
                    root,
                    authority,
                    machine: own,
                    tcb_signing,
                    attestation,
                } = &*machine.keys;
                let keys = [root, authority, own, tcb_signing, attestation].map(|key| &key.pkcs8);
                fs::write(file, wire::encode(&keys).map_err(other)?)?;
                Ok(machine)
            }
            Err(error) => Err(error),
        }
    }

    fn with_keys(keys: [io::Result<DualKey>; 5], measurements: Measurements) -> io::Result<Self> {
        let [root, authority, machine, tcb_signing, attestation] = keys;
        let keys = PlatformKeys {
            root: root?,
            authority: authority?,
            machine: machine?,
            tcb_signing: tcb_signing?,
            attestation: attestation?,
        };
        Ok(Self {
            measurements,
            defect: Defect::None,
            now: None,
            keys: Arc::new(keys),
        })
    }

    /// Sets the machine's simulated defect.
    #[must_use]
    pub const fn with(mut self, defect: Defect) -> Self {
        self.defect = defect;
        self
    }

    /// Sets the measurements of the trust domain, as if it ran other software.
    #[must_use]
    pub const fn running(mut self, measurements: Measurements) -> Self {
        self.measurements = measurements;
        self
    }

    /// Sets the issue time of the collateral. The default is the current system time.
    #[must_use]
    pub const fn at(mut self, now: WallTime) -> Self {
        self.now = Some(now);
        self
    }

    /// Returns a platform that generates this machine's quotes and trusts its root certificate.
    ///
    /// # Errors
    /// Fails if the root certificate cannot be generated.
    pub fn platform(&self) -> io::Result<Platform> {
        self.platform_with(self.clone())
    }

    /// Returns a platform for nodes outside the trust domain. It trusts this machine's root
    /// certificate but cannot generate quotes.
    ///
    /// # Errors
    /// Fails if the root certificate cannot be generated.
    pub fn outside(&self) -> io::Result<Platform> {
        self.platform_with(NoTrustDomain)
    }

    fn platform_with(&self, quoter: impl Quoter) -> io::Result<Platform> {
        let mut platform = Platform::new(quoter);
        platform.root = Some(self.root()?.1.der().to_vec().into());
        Ok(platform)
    }

    fn now(&self) -> WallTime {
        self.now.unwrap_or_else(super::super::builder::system_time)
    }

    fn time(&self, later: Duration) -> io::Result<OffsetDateTime> {
        let seconds = (self.now() + later).as_micros() / 1_000_000;
        let seconds = i64::try_from(seconds).map_err(other)?;
        OffsetDateTime::from_unix_timestamp(seconds).map_err(other)
    }

    fn text(&self, later: Duration) -> io::Result<String> {
        self.time(later)?.format(&Rfc3339).map_err(other)
    }

    fn params(name: &str, serial: u8) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.serial_number = Some(SerialNumber::from_slice(&[serial]));
        // The validity period is fixed, so that every call produces the same root.
        params.not_before = OffsetDateTime::UNIX_EPOCH;
        params.not_after = OffsetDateTime::UNIX_EPOCH + time::Duration::days(365 * 100);
        params
    }

    fn authority_params(name: &str, serial: u8) -> CertificateParams {
        let mut params = Self::params(name, serial);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params
    }

    fn root(&self) -> io::Result<(CertificateParams, rcgen::Certificate)> {
        let params = Self::authority_params("Software SGX Root CA", 1);
        let root = params
            .self_signed(&self.keys.root.certifying)
            .map_err(other)?;
        Ok((params, root))
    }

    /// Returns a certificate revocation list signed by `issuer`, which lists the serial number
    /// `revoked`.
    fn revocations(
        &self,
        issuer: &Issuer<'_, &KeyPair>,
        revoked: Option<u8>,
    ) -> io::Result<Vec<u8>> {
        let revoked = revoked.map(|serial| -> io::Result<_> {
            Ok(rcgen::RevokedCertParams {
                serial_number: SerialNumber::from_slice(&[serial]),
                revocation_time: self.time(Duration::ZERO)?,
                reason_code: None,
                invalidity_date: None,
            })
        });
        let params = CertificateRevocationListParams {
            this_update: self.time(Duration::ZERO)?,
            next_update: self.time(COLLATERAL_LIFETIME)?,
            crl_number: SerialNumber::from_slice(&[1]),
            issuing_distribution_point: None,
            revoked_certs: revoked.transpose()?.into_iter().collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let list = params.signed_by(issuer).map_err(other)?;
        Ok(list.der().to_vec())
    }

    /// Returns the machine's certificate chain and the data required to verify it.
    fn certificates(&self) -> io::Result<Certificates> {
        let (root_params, root) = self.root()?;
        let root_issuer = Issuer::from_params(&root_params, &self.keys.root.certifying);
        let authority_params = Self::authority_params("Software SGX PCK Processor CA", 2);
        let authority = authority_params
            .signed_by(&self.keys.authority.certifying, &root_issuer)
            .map_err(other)?;
        let authority_issuer =
            Issuer::from_params(&authority_params, &self.keys.authority.certifying);
        let mut machine = Self::params("Software SGX PCK Certificate", 3);
        let extension = CustomExtension::from_oid_content(SGX_EXTENSION, processor());
        machine.custom_extensions.push(extension);
        let machine = machine
            .signed_by(&self.keys.machine.certifying, &authority_issuer)
            .map_err(other)?;
        let tcb_signing = Self::params("Software SGX TCB Signing", 4);
        let tcb_signing = tcb_signing
            .signed_by(&self.keys.tcb_signing.certifying, &root_issuer)
            .map_err(other)?;
        let revoked = (self.defect == Defect::KeyRevoked).then_some(3);
        Ok(Certificates {
            machine: [machine.pem(), authority.pem(), root.pem()].concat(),
            authority: [authority.pem(), root.pem()].concat(),
            tcb_signing: [tcb_signing.pem(), root.pem()].concat(),
            root_revocations: self.revocations(&root_issuer, None)?,
            authority_revocations: self.revocations(&authority_issuer, revoked)?,
        })
    }

    /// Signs a collateral document in the same way as Intel.
    fn sign_collateral(&self, text: &str) -> io::Result<Vec<u8>> {
        self.keys.tcb_signing.sign(text.as_bytes())
    }

    fn tcb_info(&self) -> io::Result<String> {
        let issued = self.text(Duration::ZERO)?;
        let next = self.text(COLLATERAL_LIFETIME)?;
        let (status, advisories) = match self.defect {
            Defect::OutOfDate => ("OutOfDate", r#"["INTEL-SA-00001"]"#),
            Defect::TcbRevoked => ("Revoked", "[]"),
            _ => ("UpToDate", "[]"),
        };
        let components = |svn: u8| vec![format!(r#"{{"svn":{svn}}}"#); 16].join(",");
        let processor = components(1);
        let module = components(0);
        let zeros = |count: usize| "0".repeat(count);
        Ok(format!(
            r#"{{"id":"TDX","version":3,"issueDate":"{issued}","nextUpdate":"{next}","fmspc":"50806F000000","pceId":"0000","tcbType":0,"tcbEvaluationDataNumber":17,"tdxModule":{{"mrsigner":"{}","attributes":"{}","attributesMask":"{}"}},"tdxModuleIdentities":[],"tcbLevels":[{{"tcb":{{"sgxtcbcomponents":[{processor}],"pcesvn":11,"tdxtcbcomponents":[{module}]}},"tcbDate":"{issued}","tcbStatus":"{status}","advisoryIDs":{advisories}}}]}}"#,
            zeros(96),
            zeros(16),
            "F".repeat(16),
        ))
    }

    fn qe_identity(&self) -> io::Result<String> {
        let issued = self.text(Duration::ZERO)?;
        let next = self.text(COLLATERAL_LIFETIME)?;
        let zeros = |count: usize| "0".repeat(count);
        Ok(format!(
            r#"{{"id":"TD_QE","version":2,"issueDate":"{issued}","nextUpdate":"{next}","tcbEvaluationDataNumber":17,"miscselect":"{}","miscselectMask":"FFFFFFFF","attributes":"{}","attributesMask":"{}","mrsigner":"{}","isvprodid":2,"tcbLevels":[{{"tcb":{{"isvsvn":4}},"tcbDate":"{issued}","tcbStatus":"UpToDate"}}]}}"#,
            zeros(8),
            zeros(32),
            "F".repeat(32),
            zeros(64),
        ))
    }

    /// Returns the trust domain report, which follows the quote's header.
    fn report(&self, report_data: &[u8; 64]) -> Vec<u8> {
        // The version and the attributes of the TDX module.
        let mut report = vec![0; 16 + 48 + 48 + 8];
        // Secure page tables are enabled. Debug mode is disabled unless it is the simulated defect.
        let debug = u8::from(self.defect == Defect::Debug);
        report.extend([debug, 0, 0, 0x10, 0, 0, 0, 0]);
        report.extend([0; 8]);
        report.extend(self.measurements.get(Register::Mrtd).0);
        report.extend([0; 48 * 3]);
        for register in [
            Register::Rtmr0,
            Register::Rtmr1,
            Register::Rtmr2,
            Register::Rtmr3,
        ] {
            report.extend(self.measurements.get(register).0);
        }
        report.extend(report_data);
        report
    }
}

/// The quoter of a process that does not run in a trust domain.
struct NoTrustDomain;

impl Quoter for NoTrustDomain {
    fn quote(&self, _: &[u8; 64]) -> io::Result<Vec<u8>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn collateral(&self) -> io::Result<QuoteCollateralV3> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// The result of [`SoftwarePlatform::certificates`].
struct Certificates {
    machine: String,
    authority: String,
    tcb_signing: String,
    root_revocations: Vec<u8>,
    authority_revocations: Vec<u8>,
}

impl Quoter for SoftwarePlatform {
    fn quote(&self, report_data: &[u8; 64]) -> io::Result<Vec<u8>> {
        // Quote version 4, with a P-256 attestation key and the TEE type TDX.
        let mut quote = vec![4, 0, 2, 0, 0x81, 0, 0, 0, 0, 0, 0, 0];
        quote.extend(QE_VENDOR);
        quote.extend([0; 20]);
        quote.extend(self.report(report_data));
        let attestation = &self.keys.attestation;
        let signature = attestation.sign(&quote)?;
        let key = &attestation.signing.public_key().as_ref()[1..];

        // The report of the quoting enclave. The machine's key signs it to certify the attestation
        // key.
        let authentication = [0; 32];
        let hash = digest::digest(&digest::SHA256, &[key, &authentication[..]].concat());
        let mut enclave = vec![0; 384];
        enclave[256..258].copy_from_slice(&2_u16.to_le_bytes());
        enclave[258..260].copy_from_slice(&4_u16.to_le_bytes());
        enclave[320..352].copy_from_slice(hash.as_ref());
        let enclave_signature = self.keys.machine.sign(&enclave)?;
        let chain = self.certificates()?.machine;

        let mut proof = enclave;
        proof.extend(enclave_signature);
        proof.extend(32_u16.to_le_bytes());
        proof.extend(authentication);
        proof.extend(5_u16.to_le_bytes());
        proof.extend(len(&chain)?);
        proof.extend(chain.as_bytes());
        let mut authenticated = signature;
        authenticated.extend(key);
        authenticated.extend(6_u16.to_le_bytes());
        authenticated.extend(len(&proof)?);
        authenticated.extend(proof);
        quote.extend(len(&authenticated)?);
        quote.extend(authenticated);
        Ok(quote)
    }

    fn collateral(&self) -> io::Result<QuoteCollateralV3> {
        let certificates = self.certificates()?;
        let tcb_info = self.tcb_info()?;
        let qe_identity = self.qe_identity()?;
        Ok(QuoteCollateralV3 {
            pck_crl_issuer_chain: certificates.authority,
            root_ca_crl: certificates.root_revocations,
            pck_crl: certificates.authority_revocations,
            tcb_info_issuer_chain: certificates.tcb_signing.clone(),
            tcb_info_signature: self.sign_collateral(&tcb_info)?,
            tcb_info,
            qe_identity_issuer_chain: certificates.tcb_signing,
            qe_identity_signature: self.sign_collateral(&qe_identity)?,
            qe_identity,
            pck_certificate_chain: None,
        })
    }
}

fn len(bytes: impl AsRef<[u8]>) -> io::Result<[u8; 4]> {
    let len = u32::try_from(bytes.as_ref().len()).map_err(other)?;
    Ok(len.to_le_bytes())
}

/// Encodes a DER element. The content must be shorter than 64 KiB.
fn der(tag: u8, content: &[u8]) -> Vec<u8> {
    let mut value = vec![tag];
    match content.len() {
        len @ 0..128 => value.push(len as u8),
        len @ 128..256 => value.extend([0x81, len as u8]),
        len => value.extend([0x82, (len >> 8) as u8, len as u8]),
    }
    value.extend(content);
    value
}

/// Returns the certificate extension that describes the CPU.
fn processor() -> Vec<u8> {
    let part = |suffix: &[u8], value: Vec<u8>| {
        let name = der(6, &[SGX_OID, suffix].concat());
        der(0x30, &[name, value].concat())
    };
    let tcb = [
        part(&[2, 17], der(2, &[11])),
        part(&[2, 18], der(4, &[1; 16])),
    ];
    let parts = [
        part(&[1], der(4, &[7; 16])),
        part(&[2], der(0x30, &tcb.concat())),
        part(&[3], der(4, &[0; 2])),
        part(&[4], der(4, &FMSPC)),
        part(&[5], der(10, &[0])),
    ];
    der(0x30, &parts.concat())
}

impl Default for Measurements {
    /// Returns measurements that are all zero.
    fn default() -> Self {
        Self::new([Measurement([0; 48]); 5])
    }
}
