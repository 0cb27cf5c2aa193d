//! The syntax of replay commands.

/// A family of shells.
#[derive(Clone, Copy)]
pub(super) enum Shell {
    Posix,
    /// PowerShell, `cmd` and Git Bash.
    Windows,
}

impl Shell {
    pub(super) const NATIVE: Self = if cfg!(windows) {
        Self::Windows
    } else {
        Self::Posix
    };

    /// Returns the command that runs Cargo with `arguments` and sets one environment variable.
    pub(super) fn cargo(self, variable: &str, value: &str, arguments: &str) -> String {
        let is_plain = |letter: char| letter.is_alphanumeric() || "/._-".contains(letter);
        match self {
            Self::Posix if value.chars().all(is_plain) => {
                format!("{variable}={value} cargo {arguments}")
            }
            Self::Posix => {
                let value = value.replace('\'', r"'\''");
                format!("{variable}='{value}' cargo {arguments}")
            }
            // In PowerShell and `cmd`, a variable would remain set, and later tests would run only
            // one seed. Cargo sets it instead, from a literal string of TOML.
            Self::Windows => {
                let quote = if value.contains('\'') { "'''" } else { "'" };
                format!(r#"cargo --config "env.{variable}={quote}{value}{quote}" {arguments}"#)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn posix_commands_quote_a_value_only_if_necessary() {
        let command = |value| Shell::Posix.cargo("A", value, "test");
        assert_eq!(command("/a/b-3.json"), "A=/a/b-3.json cargo test");
        assert_eq!(command("/Jo O'Neil"), r"A='/Jo O'\''Neil' cargo test");
    }

    #[test]
    fn windows_commands_leave_no_variable_in_the_shell() {
        let command = |value| Shell::Windows.cargo("A", value, "test");
        assert_eq!(command("3"), r#"cargo --config "env.A='3'" test"#);
        assert_eq!(
            command(r"C:\Jo O'Neil"),
            r#"cargo --config "env.A='''C:\Jo O'Neil'''" test"#
        );
    }
}
