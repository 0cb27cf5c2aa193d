//! Sources of TDX quotes.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::{fs, io};

use dcap_qvl::QuoteCollateralV3;

use crate::quic_runtime::random_bytes;

/// The configfs directory through which Linux 6.7 and later generates quotes.
const REPORTS: &str = "/sys/kernel/config/tsm/report";
/// The default path of the collateral. `COLLATERAL_VARIABLE` overrides it.
const COLLATERAL: &str = "/etc/smalti/tdx-collateral.json";
const COLLATERAL_VARIABLE: &str = "SMALTI_TDX_COLLATERAL";

/// A source of quotes and collateral for a trust domain.
pub trait Quoter: Send + Sync + 'static {
    /// Generates a quote that contains `report_data`.
    ///
    /// # Errors
    /// Fails if the process does not run in a trust domain, or if a quote cannot currently be
    /// generated.
    fn quote(&self, report_data: &[u8; 64]) -> io::Result<Vec<u8>>;

    /// Returns Intel's signed collateral for the machine, with which peers verify its quotes.
    ///
    /// Collateral expires after 30 days, and the ticket expires with it.
    ///
    /// # Errors
    /// Fails if the collateral cannot be obtained.
    fn collateral(&self) -> io::Result<QuoteCollateralV3>;
}

/// A source of quotes, together with the root certificate that is trusted to verify quotes.
///
/// # Examples
/// ```no_run
/// use smalti::tickets::tdx::{Platform, TrustedServices, use_platform};
///
/// let quoter = TrustedServices::with_collateral("/run/collateral.json");
/// assert!(use_platform(Platform::new(quoter)));
/// ```
#[derive(Clone)]
pub struct Platform {
    pub(super) quoter: Arc<dyn Quoter>,
    /// The trusted root certificate, or `None` for Intel's.
    pub(super) root: Option<Arc<[u8]>>,
}

impl std::fmt::Debug for Platform {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Platform").finish_non_exhaustive()
    }
}

impl Platform {
    /// Creates a platform that obtains quotes from `quoter` and trusts Intel's root certificate.
    pub fn new(quoter: impl Quoter) -> Self {
        let quoter = Arc::new(quoter);
        Self { quoter, root: None }
    }
}

static PLATFORM: OnceLock<Platform> = OnceLock::new();

/// Sets the process-wide platform, which defaults to Linux's [`TrustedServices`].
///
/// Returns `false` and has no effect if a platform has already been set or used.
pub fn use_platform(platform: Platform) -> bool {
    PLATFORM.set(platform).is_ok()
}

/// Returns the process-wide platform.
pub(super) fn platform() -> &'static Platform {
    PLATFORM.get_or_init(|| Platform::new(TrustedServices::default()))
}

/// A quoter that uses the Linux `configfs-tsm` interface, which requires root privileges.
///
/// The collateral is read from a JSON file. Its path is the value of `SMALTI_TDX_COLLATERAL`, or
/// `/etc/smalti/tdx-collateral.json` by default. Refresh the file before it expires, for example
/// every two weeks, using any client for Intel's Provisioning Certification Service (PCS).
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
    /// Creates a quoter that reads the collateral from `file`.
    pub fn with_collateral(file: impl Into<PathBuf>) -> Self {
        Self {
            collateral: file.into(),
        }
    }
}

impl Quoter for TrustedServices {
    fn quote(&self, report_data: &[u8; 64]) -> io::Result<Vec<u8>> {
        // Use a unique directory, so that no other process can overwrite the report data before the
        // quote is read.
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
