//! Measurements of the software loaded into a trust domain.

use smalti_base::error::{Error, invalid_input};

use std::fmt;
use std::str::FromStr;

use dcap_qvl::quote::TDReport10;

/// A SHA-384 digest of software loaded into a trust domain, written as 96 hexadecimal digits.
///
/// # Examples
/// ```
/// use smalti::tickets::tdx::Measurement;
///
/// let measurement: Measurement = "ab".repeat(48).parse()?;
/// assert_eq!(measurement, Measurement([0xab; 48]));
/// # Ok::<(), smalti::Error>(())
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Measurement(pub [u8; 48]);

impl FromStr for Measurement {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let invalid = || invalid_input("a measurement must have 96 hexadecimal digits");
        let mut bytes = [0; 48];
        if text.len() != 96 || !text.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return Err(invalid());
        }
        for (byte, digits) in bytes.iter_mut().zip(text.as_bytes().chunks_exact(2)) {
            let digits = std::str::from_utf8(digits).map_err(|_| invalid())?;
            *byte = u8::from_str_radix(digits, 16).map_err(|_| invalid())?;
        }
        Ok(Self(bytes))
    }
}

impl fmt::Display for Measurement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for Measurement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A measurement register of a trust domain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Register {
    /// The initial firmware image (MRTD).
    Mrtd,
    /// The firmware's configuration (RTMR0).
    Rtmr0,
    /// The boot loader, or the kernel if there is no boot loader (RTMR1).
    Rtmr1,
    /// The kernel's command line and the initial file system (RTMR2).
    Rtmr2,
    /// Measurements added by the running system (RTMR3).
    Rtmr3,
}

impl fmt::Display for Register {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Mrtd => "MRTD",
            Self::Rtmr0 => "RTMR0",
            Self::Rtmr1 => "RTMR1",
            Self::Rtmr2 => "RTMR2",
            Self::Rtmr3 => "RTMR3",
        })
    }
}

/// All measurements of a trust domain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Measurements([Measurement; 5]);

impl Measurements {
    /// Creates the measurements from values in the order of [`Register`].
    #[must_use]
    pub const fn new(registers: [Measurement; 5]) -> Self {
        Self(registers)
    }

    pub(super) const fn of(report: &TDReport10) -> Self {
        Self([
            Measurement(report.mr_td),
            Measurement(report.rt_mr0),
            Measurement(report.rt_mr1),
            Measurement(report.rt_mr2),
            Measurement(report.rt_mr3),
        ])
    }

    /// Returns the value of one register.
    #[must_use]
    pub const fn get(&self, register: Register) -> Measurement {
        self.0[register as usize]
    }
}

impl fmt::Display for Measurements {
    /// Writes one line per register, with the register's name and its value in hexadecimal.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        use Register::{Mrtd, Rtmr0, Rtmr1, Rtmr2, Rtmr3};
        let lines = [Mrtd, Rtmr0, Rtmr1, Rtmr2, Rtmr3]
            .map(|register| format!("{register:5} {}", self.get(register)));
        f.write_str(&lines.join("\n"))
    }
}
