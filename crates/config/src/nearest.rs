//! The valid name that is nearest to a misspelt one.

/// The name in `names` that is nearest to `word`, and how many edits lie between them. Upper and lower case count as
/// equal. `None` if there are no names.
pub(crate) fn nearest<'a>(
    word: &str,
    names: impl IntoIterator<Item = &'a str>,
) -> Option<(&'a str, usize)> {
    // Limits the time for a very long word.
    const COMPARED_CHARACTERS_MAX: usize = 64;
    let word = word.to_lowercase();
    let word: String = word.chars().take(COMPARED_CHARACTERS_MAX).collect();
    let edits = |name: &str| strsim::damerau_levenshtein(&word, &name.to_lowercase());
    let with_edits = names.into_iter().map(|name| (name, edits(name)));
    with_edits.min_by_key(|(_, edits)| *edits)
}
