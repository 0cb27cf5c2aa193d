//! Sources of TDX quotes.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::{fs, io};

use dcap_qvl::QuoteCollateralV3;
use dcap_qvl::quote::Quote;
use smalti_base::setting;
use smalti_base::text::{escape, escape_within, redact};

use super::measurement::Measurements;
use crate::quic_runtime::random_bytes;

/// The configfs directory through which Linux 6.7 and later generates quotes.
const REPORTS: &str = "/sys/kernel/config/tsm/report";
/// The name of Linux's driver for TDX. The drivers of other vendors use the same directory.
const PROVIDER: &str = "tdx_guest";
/// The default path of the collateral. `COLLATERAL_VARIABLE` overrides it.
const COLLATERAL: &str = "/etc/smalti/tdx-collateral.json";
const COLLATERAL_VARIABLE: &str = "SMALTI_TDX_COLLATERAL";
/// The maximum length in bytes of an error of the JSON parser, which can quote the whole file.
const JSON_ERROR_LEN_MAX: usize = 200;

/// A source of quotes and collateral for a trust domain.
///
/// Both methods may block. A node calls them on a blocking thread to obtain its ticket, and waits
/// for at most 30 s.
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
    quoter: Arc<dyn Quoter>,
    /// The trusted root certificate, or `None` for Intel's.
    pub(super) root: Option<Arc<[u8]>>,
    /// The measurements in the first quote.
    first_measurements: Arc<OnceLock<Measurements>>,
}

/// A well-formed TDX quote, whose signatures have not been verified.
pub(super) struct OwnQuote {
    pub(super) bytes: Vec<u8>,
    pub(super) measurements: Measurements,
}

impl std::fmt::Debug for Platform {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Platform").finish_non_exhaustive()
    }
}

impl Platform {
    /// Creates a platform that obtains quotes from `quoter` and trusts Intel's root certificate.
    pub fn new(quoter: impl Quoter) -> Self {
        Self {
            quoter: Arc::new(quoter),
            root: None,
            first_measurements: Arc::default(),
        }
    }

    /// Generates a quote, which can block for 30 s.
    pub(super) fn quote(&self, report_data: &[u8; 64]) -> io::Result<OwnQuote> {
        let bytes = self.quoter.quote(report_data)?;
        // Linux reports no error if the host has failed to generate the quote.
        if bytes.is_empty() {
            let message = "the quote is empty; check the host's quote generation service";
            return Err(invalid_data(message));
        }
        let quote = Quote::parse(&bytes);
        let quote = quote.map_err(|it| invalid_data(format!("the quote is malformed: {it}")))?;
        let report = quote.report.as_td10();
        let report = report.ok_or_else(|| invalid_data("the quote is not a TDX quote"))?;
        let measurements = Measurements::of(report);
        self.first_measurements.get_or_init(|| measurements);
        Ok(OwnQuote {
            bytes,
            measurements,
        })
    }

    /// Returns the measurements in the first quote, and generates one if there has been none.
    ///
    /// The running system may have extended RTMR3 since then.
    pub(super) fn first_measurements(&self) -> io::Result<Measurements> {
        match self.known_measurements() {
            Some(measurements) => Ok(measurements),
            None => Ok(self.quote(&[0; 64])?.measurements),
        }
    }

    /// Returns the measurements in the first quote, if there has been one. Never blocks.
    pub(super) fn known_measurements(&self) -> Option<Measurements> {
        self.first_measurements.get().copied()
    }

    pub(super) fn collateral(&self) -> io::Result<QuoteCollateralV3> {
        self.quoter.collateral()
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
/// every two weeks, using any client for Intel's Provisioning Certification Service (PCS). One file
/// serves all machines of a model (FMSPC).
///
/// A quote takes between 1 s and 30 s.
#[derive(Clone, Debug)]
pub struct TrustedServices {
    /// The path of the collateral, or the reason why the variable is invalid.
    collateral: Result<PathBuf, String>,
}

impl Default for TrustedServices {
    fn default() -> Self {
        match std::env::var_os(COLLATERAL_VARIABLE) {
            Some(value) => Self::from_variable(&value),
            None => Self::with_collateral(COLLATERAL),
        }
    }
}

impl TrustedServices {
    /// Creates a quoter that reads the collateral from `file`.
    pub fn with_collateral(file: impl Into<PathBuf>) -> Self {
        Self {
            collateral: Ok(file.into()),
        }
    }

    pub(super) fn from_variable(value: &OsStr) -> Self {
        let path = setting::utf8(value).and_then(setting::check);
        let named = |error| format!("environment variable {COLLATERAL_VARIABLE}: {error}");
        Self {
            collateral: path.map(PathBuf::from).map_err(named),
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
        fs::create_dir(&folder).map_err(|error| with_path(&folder, &error))?;
        let quote = request_quote(&folder, report_data);
        fs::remove_dir(&folder).map_err(|error| with_path(&folder, &error))?;
        quote
    }

    fn collateral(&self) -> io::Result<QuoteCollateralV3> {
        let path = self.collateral.as_ref().map_err(invalid_data)?;
        let text = fs::read_to_string(path).map_err(|error| with_path(path, &error))?;
        serde_json::from_str(text.trim_start_matches('\u{feff}')).map_err(|error| {
            let reason = escape_within(&redact(&error.to_string()), JSON_ERROR_LEN_MAX);
            let message = format!("the file is not TDX collateral in JSON: {reason}");
            with_path(path, &invalid_data(message))
        })
    }
}

/// Requests a quote through the files that the kernel has created in `folder`.
pub(super) fn request_quote(folder: &Path, report_data: &[u8; 64]) -> io::Result<Vec<u8>> {
    let [provider, input, output] = ["provider", "inblob", "outblob"].map(|it| folder.join(it));
    let provider = fs::read_to_string(&provider).map_err(|error| with_path(&provider, &error))?;
    let provider = provider.trim_end();
    if provider != PROVIDER {
        let provider = escape(provider);
        let message = format!("this machine attests with {provider} instead of Intel TDX");
        return Err(io::Error::new(io::ErrorKind::Unsupported, message));
    }
    fs::write(&input, report_data).map_err(|error| with_path(&input, &error))?;
    fs::read(&output).map_err(|error| with_path(&output, &error))
}

fn invalid_data(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    let path = escape(&path.to_string_lossy());
    io::Error::new(error.kind(), format!("{path}: {error}"))
}
