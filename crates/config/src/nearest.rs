//! The valid name that is nearest to a misspelt one.

/// Limits the time for a very long word.
const COMPARED_CHARACTERS_MAX: usize = 64;

/// The name in `names` that is nearest to `word`. `None` if there are no names.
pub(crate) fn nearest<'a>(word: &str, names: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let names = names.into_iter();
    names.min_by_key(|name| edits_between(word, name))
}

/// How many edits make `name` of `word`. Upper and lower case count as equal.
pub(crate) fn edits_between(word: &str, name: &str) -> usize {
    let word = String::from_iter(word.chars().take(COMPARED_CHARACTERS_MAX));
    strsim::damerau_levenshtein(&word.to_lowercase(), &name.to_lowercase())
}
