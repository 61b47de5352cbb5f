//! Subscription filters.

/// Whether a tag has the shape of a SQL92 predicate. As a tag it would match nothing, and the group
/// would commit past every message.
pub(crate) fn looks_like_sql(tag: &str) -> bool {
    let tag = tag.to_ascii_uppercase().replace("->", "_").replace("=>", "_");
    let is_literal = |text: &str| {
        let word = text.trim_start().split([' ', ')']).next().unwrap_or_default();
        word.starts_with(['\'', '"'])
            || matches!(word, "TRUE" | "FALSE")
            || word.trim_end_matches('L').parse::<f64>().is_ok()
    };
    let compares = |operand: &str| operand.starts_with(char::is_whitespace) || is_literal(operand);
    let spaced = tag.replace('(', " ( ").replace(')', " ) ");
    let words: Vec<&str> = spaced.split_whitespace().collect();
    tag.split(['<', '>', '=']).skip(1).any(compares)
        || words.windows(3).any(|words| match *words {
            [_, "IS", "NULL"] | ["IS", "NOT", "NULL"] => true,
            ["IN", "(", operand] | [_, "BETWEEN", operand] => is_literal(operand),
            [_, "CONTAINS" | "STARTSWITH" | "ENDSWITH" | "LIKE", operand] => {
                operand.starts_with('\'')
            }
            _ => false,
        })
}
