//! Parses the arguments of script commands.

use smalti_base::time::Duration;

/// Parses the name of a node. `n1` is node 0.
pub(crate) fn number(word: &str) -> Result<usize, String> {
    let number = word.strip_prefix('n').and_then(|it| it.parse::<u8>().ok());
    let number = number.and_then(|it| usize::from(it).checked_sub(1));
    number.ok_or_else(|| format!("{word} is not a node name"))
}

/// Parses the names of nodes, skipping `key=value` options.
pub(crate) fn numbers(words: &[&str]) -> Result<Vec<usize>, String> {
    let names = words.iter().filter(|word| !word.contains('='));
    names.map(|word| number(word)).collect()
}

/// Parses the number after `key=`, if that option is present.
pub(crate) fn value(words: &[&str], key: &str) -> Result<Option<usize>, String> {
    let values = words.iter().filter_map(|word| word.split_once('='));
    let mut values = values.filter(|(of, _)| *of == key);
    let value = values.next().map(|(_, value)| value.parse());
    value
        .transpose()
        .map_err(|_| format!("{key} is not a number"))
}

/// Parses a duration, such as `250ms` or `3s`.
pub(crate) fn time(word: &str) -> Result<Duration, String> {
    let millis = word.strip_suffix("ms").map(|it| (it, 1));
    let time = millis.or_else(|| word.strip_suffix('s').map(|it| (it, 1_000)));
    let (count, unit) = time.ok_or_else(|| format!("{word} is not a duration"))?;
    let count: u64 = count
        .parse()
        .map_err(|_| format!("{word} is not a duration"))?;
    Ok(Duration::from_millis(count * unit))
}
