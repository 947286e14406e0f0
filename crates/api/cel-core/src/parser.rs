//! A recursive descent parser for CEL. It stops at the first error and uses cel-go's messages.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use crate::ast::{Element, Entry, Expr, Node};
use crate::builder::{Builder, MAX_DEPTH, Macros, TOO_DEEP};
use crate::issue::Issue;
use crate::lexer::{self, Kind, Token};
use crate::macros;
use crate::value::Value;

/// The maximum length of an expression, in code points.
const MAX_LENGTH: usize = 100_000;
/// The maximum nesting depth.
const MAX_NESTING: usize = 250;
const EXPRESSION: &str = "{'[', '{', '(', '.', '-', '!', 'true', 'false', 'null', NUM_FLOAT, \
                          NUM_INT, NUM_UINT, STRING, BYTES, IDENTIFIER}";
pub(crate) const RESERVED: [&str; 17] = [
    "as",
    "break",
    "const",
    "continue",
    "else",
    "for",
    "function",
    "if",
    "import",
    "let",
    "loop",
    "package",
    "namespace",
    "return",
    "var",
    "void",
    "while",
];

/// The binary operators, with their precedence and their functions.
const OPERATORS: [(&str, usize, &str); 14] = [
    ("||", 1, "_||_"),
    ("&&", 2, "_&&_"),
    ("<", 3, "_<_"),
    ("<=", 3, "_<=_"),
    (">=", 3, "_>=_"),
    (">", 3, "_>_"),
    ("==", 3, "_==_"),
    ("!=", 3, "_!=_"),
    ("in", 3, "@in"),
    ("+", 4, "_+_"),
    ("-", 4, "_-_"),
    ("*", 5, "_*_"),
    ("/", 5, "_/_"),
    ("%", 5, "_%_"),
];

type Parsed<T = Expr> = Result<T, Issue>;

/// Parses an expression, and returns the source offset of each node by id.
///
/// # Errors
/// The first syntax error.
pub(crate) fn parse(source: &str, macros: Macros) -> Parsed<(Expr, Vec<usize>)> {
    let length = source.chars().count();
    if length > MAX_LENGTH {
        return Err(Issue::whole(format!(
            "expression code point size exceeds limit: size: {length}, limit {MAX_LENGTH}"
        )));
    }

    let (tokens, lexer_issues) = lexer::tokens(source);
    let mut parser =
        Parser { tokens, position: 0, nesting: 0, open_operators: 0, build: Builder::new(macros) };
    let parsed = parser.start();

    // A lexer error counts only if the parser gets that far.
    let lexer_issue = lexer_issues.into_iter().next();
    let is_first = |issue: &Issue| match &parsed {
        Err(parser_issue) => issue.offset <= parser_issue.offset,
        Ok(_) => true,
    };
    match lexer_issue.filter(is_first) {
        Some(issue) => Err(issue),
        None => Ok((parsed?, parser.build.into_offsets())),
    }
}

struct Parser<'a> {
    tokens: Vec<Token<'a>>,
    position: usize,
    nesting: usize,
    /// The binary operators whose right operand is being parsed.
    open_operators: u32,
    build: Builder,
}

impl<'a> Parser<'a> {
    fn peek(&self) -> Token<'a> {
        self.tokens[self.position]
    }

    fn second(&self) -> Token<'a> {
        self.tokens[(self.position + 1).min(self.tokens.len() - 1)]
    }

    fn next(&mut self) -> Token<'a> {
        let token = self.peek();
        self.position = (self.position + 1).min(self.tokens.len() - 1);
        token
    }

    fn is_at(&self, symbol: &str) -> bool {
        is(self.peek(), symbol)
    }

    fn eat(&mut self, symbol: &str) -> Option<usize> {
        self.is_at(symbol).then(|| self.next().offset)
    }

    fn expect(&mut self, symbol: &str) -> Parsed<usize> {
        let token = self.peek();
        match self.eat(symbol) {
            Some(offset) => Ok(offset),
            None => Err(self.unexpected(&format!("'{symbol}'"), is(self.second(), symbol), token)),
        }
    }

    /// `would_fit` says whether the token after the unexpected one is the wanted one.
    fn unexpected(&self, wanted: &str, would_fit: bool, token: Token<'_>) -> Issue {
        let problem = if would_fit { "extraneous" } else { "mismatched" };
        let message = format!("{problem} input '{}' expecting {wanted}", token.text);
        Issue::syntax(token.offset, &message)
    }

    fn start(&mut self) -> Parsed {
        let expr = self.parse_expr()?;
        let token = self.peek();
        match token.kind {
            Kind::End => Ok(expr),
            _ => {
                let is_last = self.second().kind == Kind::End;
                Err(self.unexpected("<EOF>", is_last, token))
            }
        }
    }

    fn parse_expr(&mut self) -> Parsed {
        self.nesting += 1;
        if self.nesting > MAX_NESTING {
            let message = format!("expression recursion limit exceeded: {MAX_NESTING}");
            return Err(Issue::whole(message));
        }

        let condition = self.parse_binary(1)?;
        let expr = match self.eat("?") {
            None => condition,
            Some(offset) => {
                let truthy = self.parse_binary(1)?;
                self.expect(":")?;
                let falsy = self.parse_expr()?;
                self.build.at(offset).call("_?_:_", [condition, truthy, falsy])
            }
        };

        self.nesting -= 1;
        Ok(expr)
    }

    /// Parses the operators with a precedence of at least `weakest`.
    fn parse_binary(&mut self, weakest: usize) -> Parsed {
        let mut left = self.parse_unary()?;
        while let Some((symbol, binding, function)) = self.operator(weakest) {
            if binding <= 2 {
                left = self.logic(left, (symbol, binding, function))?;
                continue;
            }
            let offset = self.next().offset;
            let right = self.right_operand(binding)?;
            left = self.build.at(offset).call(function, [left, right]);
            self.build.check()?;
        }
        Ok(left)
    }

    /// Each open operator adds a level to the tree. The builder learns that only on the way back
    /// up, which is too late for the stack.
    fn right_operand(&mut self, binding: usize) -> Parsed {
        self.open_operators += 1;
        if self.open_operators > MAX_DEPTH {
            return Err(Issue::whole(TOO_DEEP));
        }

        let operand = self.parse_binary(binding + 1);
        self.open_operators -= 1;
        operand
    }

    fn operator(&self, weakest: usize) -> Option<(&'static str, usize, &'static str)> {
        let found = OPERATORS.iter().find(|(symbol, ..)| self.is_at(symbol))?;
        (found.1 >= weakest).then_some(*found)
    }

    /// Parses a chain of `&&` or of `||` into a balanced tree.
    fn logic(&mut self, first: Expr, operator: (&str, usize, &str)) -> Parsed {
        let (symbol, binding, function) = operator;
        let mut terms = Vec::from([Some(first)]);
        let mut offsets = Vec::new();
        while let Some(offset) = self.eat(symbol) {
            offsets.push(offset);
            terms.push(Some(self.right_operand(binding)?));
        }
        let tree = balanced(&mut self.build, function, &offsets, &mut terms);
        self.build.check()?;
        Ok(tree)
    }

    fn parse_unary(&mut self) -> Parsed {
        for (symbol, function) in [("!", "!_"), ("-", "-_")] {
            let is_negative_literal =
                symbol == "-" && matches!(self.second().kind, Kind::Int | Kind::Float);
            if !self.is_at(symbol) || is_negative_literal {
                continue;
            }

            let offset = self.peek().offset;
            let mut repeats = 0;
            while self.eat(symbol).is_some() {
                repeats += 1;
            }

            let operand = self.parse_member()?;
            // Pairs of the operator cancel out.
            return Ok(match repeats % 2 {
                0 => operand,
                _ => self.build.at(offset).call(function, [operand]),
            });
        }

        self.parse_member()
    }

    fn parse_member(&mut self) -> Parsed {
        let mut expr = self.parse_primary()?;
        loop {
            self.build.check()?;
            if let Some(dot) = self.eat(".") {
                expr = self.parse_select(expr, dot)?;
            } else if let Some(bracket) = self.eat("[") {
                let function = if self.eat("?").is_some() { "_[?_]" } else { "_[_]" };
                let index = self.parse_expr()?;
                self.expect("]")?;
                expr = self.build.at(bracket).call(function, [expr, index]);
            } else {
                return Ok(expr);
            }
        }
    }

    fn parse_select(&mut self, operand: Expr, dot_offset: usize) -> Parsed {
        let is_optional = self.eat("?").is_some();
        let token = self.peek();
        if token.kind != Kind::Identifier {
            return Err(match token.text {
                "true" | "false" | "null" => self.unexpected("IDENTIFIER", false, token),
                text => {
                    let message = format!("no viable alternative at input '.{text}'");
                    Issue::syntax(token.offset, &message)
                }
            });
        }

        let name = self.next().text;
        if is_optional {
            let field = self.build.at(token.offset).literal(name);
            return Ok(self.build.at(dot_offset).call("_?._", [operand, field]));
        }

        match self.eat("(") {
            None => Ok(self.build.at(dot_offset).select(operand, name)),
            Some(paren_offset) => {
                let args = self.parse_arguments()?;
                macros::expand(&mut self.build, paren_offset, name, Some(operand), args)
            }
        }
    }

    fn parse_arguments(&mut self) -> Parsed<Vec<Expr>> {
        let mut args = Vec::new();
        if self.eat(")").is_some() {
            return Ok(args);
        }
        args.push(self.parse_expr()?);
        while self.eat(",").is_some() {
            args.push(self.parse_expr()?);
        }
        self.expect(")")?;
        Ok(args)
    }

    fn parse_primary(&mut self) -> Parsed {
        let token = self.peek();
        match (token.kind, token.text) {
            (Kind::Identifier, _) => self.parse_name(),
            (Kind::Symbol, ".") if self.second().kind == Kind::Identifier => self.parse_name(),
            (Kind::Symbol, "(") => {
                self.next();
                let expr = self.parse_expr()?;
                self.expect(")")?;
                Ok(expr)
            }
            (Kind::Symbol, "[") => self.parse_list(),
            (Kind::Symbol, "{") => self.parse_map(),
            (Kind::Symbol, "-") if matches!(self.second().kind, Kind::Int | Kind::Float) => {
                self.next();
                let number = self.next();
                self.parse_literal(Token { offset: token.offset, ..number }, "-")
            }
            (Kind::Symbol, "true" | "false" | "null") => {
                self.next();
                self.parse_literal(token, "")
            }
            (Kind::Symbol | Kind::End, _) => {
                Err(self.unexpected(EXPRESSION, begins_expression(self.second()), token))
            }
            _ => {
                self.next();
                self.parse_literal(token, "")
            }
        }
    }

    fn parse_literal(&mut self, token: Token<'_>, sign: &str) -> Parsed {
        let invalid = |what: &str| Issue::new(token.offset, format!("invalid {what} literal"));
        let text = token.text;

        let value = match (token.kind, text) {
            (_, "null") => Value::Null,
            (Kind::Symbol, word) => Value::Bool(word == "true"),
            (Kind::Int, _) => Value::Int(int(text, sign).ok_or_else(|| invalid("int"))?),
            (Kind::Uint, _) => {
                let text = &text[..text.len() - 1];
                let value = match text.strip_prefix("0x") {
                    Some(hex) => u64::from_str_radix(hex, 16),
                    None => text.parse(),
                };
                Value::Uint(value.map_err(|_| invalid("uint"))?)
            }
            (Kind::Float, _) => {
                let value: Option<f64> = format!("{sign}{text}").parse().ok();
                Value::Double(value.filter(|v| v.is_finite()).ok_or_else(|| invalid("double"))?)
            }
            (Kind::Bytes, _) => {
                let bytes =
                    lexer::bytes_of(text).map_err(|error| Issue::new(token.offset, error))?;
                Value::Bytes(bytes.into())
            }
            _ => lexer::text_of(text).map_err(|error| Issue::new(token.offset, error))?.into(),
        };

        Ok(self.build.at(token.offset).literal(value))
    }

    /// Parses a variable, a call or an object literal.
    fn parse_name(&mut self) -> Parsed {
        let dot = if self.eat(".").is_some() { "." } else { "" };
        if let Some(length) = self.type_name() {
            return self.parse_object(dot, length);
        }

        let token = self.next();
        if RESERVED.contains(&token.text) {
            let message = format!("reserved identifier: {}", token.text);
            return Err(Issue::new(token.offset, message));
        }

        let name = format!("{dot}{}", token.text);
        match self.eat("(") {
            None => Ok(self.build.at(token.offset).ident(&name)),
            Some(open) => {
                let args = self.parse_arguments()?;
                macros::expand(&mut self.build, open, &name, None, args)
            }
        }
    }

    /// The number of tokens of a type name that starts an object literal: `a.b{`.
    fn type_name(&self) -> Option<usize> {
        let rest = &self.tokens[self.position..];
        let is_name = |(at, token): (usize, &Token<'_>)| match at % 2 {
            0 => token.kind == Kind::Identifier,
            _ => is(*token, "."),
        };
        let length = rest.iter().enumerate().take_while(|token| is_name(*token)).count();
        (length % 2 == 1 && rest.get(length).is_some_and(|t| is(*t, "{"))).then_some(length)
    }

    fn parse_object(&mut self, leading_dot: &str, name_token_count: usize) -> Parsed {
        let name: String = (0..name_token_count).map(|_| self.next().text).collect();
        let brace = self.next().offset;

        let mut fields = Vec::new();
        while !self.is_at("}") {
            let optional = self.eat("?").is_some();
            let token = self.peek();
            if token.kind != Kind::Identifier {
                let wanted = match optional || !fields.is_empty() {
                    true => "{IDENTIFIER, ESC_IDENTIFIER}",
                    false => "{'}', ',', '?', IDENTIFIER, ESC_IDENTIFIER}",
                };
                let would_fit = self.second().kind == Kind::Identifier;
                return Err(self.unexpected(wanted, would_fit, token));
            }

            self.next();
            let colon = self.expect(":")?;
            let key = self.build.at(colon).literal(token.text);
            fields.push(Entry { key, value: self.parse_expr()?, optional });
            if self.eat(",").is_none() {
                break;
            }
        }

        self.expect("}")?;
        Ok(self.build.at(brace).object(&format!("{leading_dot}{name}"), fields))
    }

    fn parse_list(&mut self) -> Parsed {
        let bracket = self.next().offset;
        let mut elements = Vec::new();
        while !self.is_at("]") {
            let optional = self.eat("?").is_some();
            elements.push(Element { value: self.parse_expr()?, optional });
            if self.eat(",").is_none() {
                break;
            }
        }
        self.expect("]")?;
        Ok(self.build.at(bracket).node(Node::List(elements)))
    }

    fn parse_map(&mut self) -> Parsed {
        let brace = self.next().offset;
        let mut entries = Vec::new();
        while !self.is_at("}") {
            let optional = self.eat("?").is_some();
            let token = self.peek();
            if entries.is_empty() && !optional && !begins_expression(token) {
                // The tokens that start an expression, plus `}`, `,` and `?`.
                let wanted = EXPRESSION
                    .replace("'(', '.'", "'}', '(', '.', ','")
                    .replace("'!', ", "'!', '?', ");
                return Err(self.unexpected(&wanted, begins_expression(self.second()), token));
            }

            let key = self.parse_expr()?;
            self.expect(":")?;
            entries.push(Entry { key, value: self.parse_expr()?, optional });
            if self.eat(",").is_none() {
                break;
            }
        }

        self.expect("}")?;
        Ok(self.build.at(brace).node(Node::Map(entries)))
    }
}

fn is(token: Token<'_>, symbol: &str) -> bool {
    token.kind == Kind::Symbol && token.text == symbol
}

fn begins_expression(token: Token<'_>) -> bool {
    match token.kind {
        Kind::End => false,
        Kind::Symbol => {
            ["[", "{", "(", ".", "-", "!", "true", "false", "null"].contains(&token.text)
        }
        _ => true,
    }
}

fn int(text: &str, sign: &str) -> Option<i64> {
    match text.strip_prefix("0x") {
        Some(hex) => i64::from_str_radix(&(sign.to_owned() + hex), 16).ok(),
        None => (sign.to_owned() + text).parse().ok(),
    }
}

/// Builds a balanced tree, consuming `terms`.
fn balanced(
    build: &mut Builder,
    function: &str,
    offsets: &[usize],
    terms: &mut [Option<Expr>],
) -> Expr {
    let middle = offsets.len() / 2;
    let Some(offset) = offsets.get(middle) else {
        return terms[0].take().expect("each term is taken once");
    };

    let (left, right) = terms.split_at_mut(middle + 1);
    let left = balanced(build, function, &offsets[..middle], left);
    let right = balanced(build, function, &offsets[middle + 1..], right);
    build.at(*offset).call(function, [left, right])
}
