//! What makes quotes.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::{fs, io};

use dcap_qvl::QuoteCollateralV3;

use crate::quic_runtime::random_bytes;

/// Where Linux makes quotes, from 6.7 on.
const REPORTS: &str = "/sys/kernel/config/tsm/report";
/// Intel's statements about this machine, unless the environment names another file.
const COLLATERAL: &str = "/etc/smalti/tdx-collateral.json";
const COLLATERAL_VARIABLE: &str = "SMALTI_TDX_COLLATERAL";

/// Makes quotes of a trust domain.
pub trait Quoter: Send + Sync + 'static {
    /// A quote with these bytes in it.
    ///
    /// # Errors
    /// Where this is no trust domain, or none can be made now.
    fn quote(&self, report_data: &[u8; 64]) -> io::Result<Vec<u8>>;

    /// Intel's signed statements about the machine, by which others check its quotes. They expire after 30 days, and the ticket with them.
    ///
    /// # Errors
    /// Where they cannot be had.
    fn collateral(&self) -> io::Result<QuoteCollateralV3>;
}

/// Makes quotes, and says whose keys are trusted.
#[derive(Clone)]
pub struct Platform {
    pub(super) quoter: Arc<dyn Quoter>,
    /// The root certificate of those that vouch for machines; `None`: Intel's.
    pub(super) root: Option<Arc<[u8]>>,
}

impl std::fmt::Debug for Platform {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Platform").finish_non_exhaustive()
    }
}

impl Platform {
    /// Quotes by `quoter`, checked by Intel's keys.
    pub fn new(quoter: impl Quoter) -> Self {
        let quoter = Arc::new(quoter);
        Self { quoter, root: None }
    }
}

static PLATFORM: OnceLock<Platform> = OnceLock::new();

/// Takes this platform for the whole process in the place of Linux's [`TrustedServices`]. Gives whether that was possible: it is too late once a platform was used.
pub fn use_platform(platform: Platform) -> bool {
    PLATFORM.set(platform).is_ok()
}

/// That of the process.
pub(super) fn platform() -> &'static Platform {
    PLATFORM.get_or_init(|| Platform::new(TrustedServices::default()))
}

/// The interface of Linux for quotes: `configfs-tsm`, which takes root.
///
/// The collateral is read from a file as JSON, by default `/etc/smalti/tdx-collateral.json`, or that which `SMALTI_TDX_COLLATERAL` names. Renew the file before it expires, every
/// two weeks for instance; any tool for Intel's provisioning service (PCS) gets it.
#[derive(Clone, Debug)]
pub struct TrustedServices {
    collateral: PathBuf,
}

impl Default for TrustedServices {
    fn default() -> Self {
        let named = std::env::var_os(COLLATERAL_VARIABLE);
        Self {
            collateral: named.map_or_else(|| COLLATERAL.into(), PathBuf::from),
        }
    }
}

impl TrustedServices {
    /// With the collateral in this file.
    pub fn with_collateral(file: impl Into<PathBuf>) -> Self {
        Self {
            collateral: file.into(),
        }
    }
}

impl Quoter for TrustedServices {
    fn quote(&self, report_data: &[u8; 64]) -> io::Result<Vec<u8>> {
        // A folder of its own, so that no other process writes between the two steps.
        let random: [u8; 32] = random_bytes();
        let random = random
            .iter()
            .fold(0, |all: u64, it| (all << 8) | u64::from(*it));
        let folder = Path::new(REPORTS).join(format!("smalti-{random:016x}"));
        fs::create_dir(&folder)?;
        let quote = fs::write(folder.join("inblob"), report_data)
            .and_then(|()| fs::read(folder.join("outblob")));
        fs::remove_dir(&folder)?;
        quote
    }

    fn collateral(&self) -> io::Result<QuoteCollateralV3> {
        let named = |error: io::Error| {
            let path = self.collateral.display();
            io::Error::new(error.kind(), format!("{path}: {error}"))
        };
        let text = fs::read(&self.collateral).map_err(named)?;
        serde_json::from_slice(&text).map_err(|error| named(error.into()))
    }
}
