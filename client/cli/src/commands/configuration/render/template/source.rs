//! Prepares the source of a template for minijinja.
//!
//! minijinja has no hooks for conditions, comparisons or assignments, so [`add_checks`] inserts calls into the source.
//! It adds no lines, so errors still have the right line numbers.
//!
//! | written | compiled | because |
//! |---|---|---|
//! | `if keys.debug` | `if keys.debug\|__condition` | any text that is not empty would be true |
//! | `keys.workers > 100` | `__ordered(keys.workers, '>', 100)` | any text would be greater than any number |
//! | `set ns.list = [ns.list]` | `set ns.list = [ns.list\|__assigned(ns)]` | a loop could nest a value until it overflows the stack |

use minijinja::machinery::ast::{BinOpKind, CallArg, CompareOpKind, Expr, Macro, Stmt, UnaryOpKind};
use minijinja::machinery::{Span, Token, parse, tokenize};
use minijinja::syntax::SyntaxConfig;
use minijinja::{Error, ErrorKind};

/// The longest chain of `elif`s and tokens of one expression. The parser limits brackets and blocks, but it also recurses
/// for each link of such a chain, as do the compiler and this module.
const MAX_CHAIN: usize = 1_000;

/// Returns `source` with the calls that the module's table shows.
pub(super) fn add_checks(name: &str, source: &str, syntax: &SyntaxConfig) -> Result<String, Error> {
    let mut rewriter = Rewriter { source, token_starts: scan_tokens(name, source, syntax)?, insertions: Vec::new() };
    rewriter.visit_statements(&[parse(source, name, syntax.clone())?]);
    rewriter.insertions.sort_by_key(|(offset, _)| *offset);
    let (mut rewritten, mut copied) = (String::new(), 0);
    for (offset, text) in rewriter.insertions {
        rewritten.extend([&source[copied..offset], &text]);
        copied = offset;
    }
    Ok(rewritten + &source[copied..])
}

/// Returns the offsets of all tokens, unless a chain is longer than [`MAX_CHAIN`].
fn scan_tokens(name: &str, source: &str, syntax: &SyntaxConfig) -> Result<Vec<u32>, Error> {
    let mut starts = Vec::new();
    // The length of the chain that leads to the current token.
    let mut length = 0;
    // For each open tag or bracket: the length at its start, and the longest chain in it so far.
    let mut brackets = Vec::new();
    // The length at the start of each open `if` block.
    let mut blocks = Vec::new();
    let mut is_keyword = false;
    // The parser reports the errors of the tokenizer.
    for (token, span) in tokenize(source, false, syntax.clone()).map_while(Result::ok) {
        match (&token, brackets.last_mut()) {
            (Token::TemplateData(_), _) => {}
            (Token::BlockStart | Token::VariableStart, _) => brackets = vec![(length, length)],
            (Token::BlockEnd | Token::VariableEnd, _) => length = brackets.first().map_or(length, |(start, _)| *start),
            (Token::Ident("if"), _) if is_keyword => blocks.push(length),
            (Token::Ident("elif"), Some((start, _))) if is_keyword => *start += 1,
            (Token::Ident("endif"), Some((start, _))) if is_keyword => *start = blocks.pop().unwrap_or(*start),
            (Token::ParenOpen | Token::BracketOpen | Token::BraceOpen, _) => {
                length += 1;
                brackets.push((length, length));
            }
            (Token::Comma, Some((start, longest))) => (*longest, length) = (length.max(*longest), *start),
            (Token::ParenClose | Token::BracketClose | Token::BraceClose, _) => {
                length = length.max(brackets.pop().map_or(0, |(_, longest)| longest));
            }
            _ => length += 1,
        }
        if length > MAX_CHAIN {
            let line = source[..span.start_offset as usize].matches('\n').count() + 1;
            let problem = format!("more than {MAX_CHAIN} tokens or `elif`s are chained (in {name}:{line})");
            return Err(Error::new(ErrorKind::SyntaxError, problem));
        }
        is_keyword = matches!(token, Token::BlockStart);
        starts.push(span.start_offset);
    }
    Ok(starts)
}

struct Rewriter<'a> {
    source: &'a str,
    token_starts: Vec<u32>,
    /// Texts to insert, with their offsets. Those with the same offset stay in this order.
    insertions: Vec<(usize, String)>,
}

impl Rewriter<'_> {
    fn visit_statements(&mut self, statements: &[Stmt<'_>]) {
        for statement in statements {
            match statement {
                Stmt::Template(template) => self.visit_statements(&template.children),
                Stmt::EmitExpr(emit) => self.visit(&emit.expr),
                Stmt::IfCond(branch) => {
                    self.visit_condition(&branch.expr);
                    self.visit_statements(&branch.true_body);
                    self.visit_statements(&branch.false_body);
                }
                Stmt::ForLoop(for_loop) => {
                    for_loop.filter_expr.iter().for_each(|condition| self.visit_condition(condition));
                    self.visit_block([&for_loop.iter], &for_loop.body);
                    self.visit_statements(&for_loop.else_body);
                }
                // Only the attributes of a namespace keep their values from one iteration of a loop to the next.
                Stmt::Set(set) => match as_attribute(&set.target) {
                    Some((namespace, name)) => self.visit_assigned(&set.expr, namespace, Some(name)),
                    None => self.visit(&set.expr),
                },
                Stmt::SetBlock(set) => self.visit_block(&set.filter, &set.body),
                Stmt::WithBlock(with) => self.visit_block(with.assignments.iter().map(|(_, it)| it), &with.body),
                Stmt::AutoEscape(block) => self.visit_block([&block.enabled], &block.body),
                Stmt::FilterBlock(block) => self.visit_block([&block.filter], &block.body),
                Stmt::Block(block) => self.visit_statements(&block.body),
                Stmt::Macro(definition) => self.visit_macro(definition),
                Stmt::CallBlock(block) => {
                    self.visit_call([&block.call.expr], &block.call.args);
                    self.visit_macro(&block.macro_decl);
                }
                Stmt::Do(action) => self.visit_call([&action.call.expr], &action.call.args),
                Stmt::Extends(extends) => self.visit(&extends.name),
                Stmt::Include(include) => self.visit(&include.name),
                Stmt::Import(import) => self.visit(&import.expr),
                Stmt::FromImport(import) => self.visit(&import.expr),
                Stmt::EmitRaw(_) => {}
            }
        }
    }

    fn visit(&mut self, expression: &Expr<'_>) {
        match expression {
            Expr::UnaryOp(unary) if matches!(unary.op, UnaryOpKind::Not) => self.visit_condition(&unary.expr),
            Expr::IfExpr(choice) => {
                self.visit_condition(&choice.test_expr);
                self.visit_all([&choice.true_expr].into_iter().chain(&choice.false_expr));
            }
            Expr::BinOp(binary) if matches!(binary.op, BinOpKind::ScAnd) => {
                self.visit_condition(&binary.left);
                self.visit(&binary.right);
            }
            Expr::BinOp(binary) => {
                use BinOpKind::{Gt, Gte, Lt, Lte};
                self.visit_all([&binary.left, &binary.right]);
                if matches!(binary.op, Lt | Lte | Gt | Gte) {
                    self.check_ordering(binary.span(), &[&binary.left, &binary.right]);
                }
            }
            Expr::Compare(chain) => {
                use CompareOpKind::{Gt, Gte, Lt, Lte};
                let operands = Vec::from_iter([&chain.expr].into_iter().chain(chain.ops.iter().map(|link| &link.expr)));
                self.visit_all(operands.iter().copied());
                if chain.ops.iter().all(|link| matches!(link.op, Lt | Lte | Gt | Gte)) {
                    self.check_ordering(chain.span(), &operands);
                }
            }
            Expr::UnaryOp(unary) => self.visit(&unary.expr),
            Expr::Filter(filter) => self.visit_call(&filter.expr, &filter.args),
            Expr::Test(test) => self.visit_call([&test.expr], &test.args),
            Expr::Call(call) => self.visit_call([&call.expr], &call.args),
            Expr::GetAttr(get) => self.visit(&get.expr),
            Expr::GetItem(get) => self.visit_all([&get.expr, &get.subscript_expr]),
            Expr::Slice(it) => self.visit_all([&it.expr].into_iter().chain(&it.start).chain(&it.stop).chain(&it.step)),
            Expr::List(list) => self.visit_all(&list.items),
            Expr::Tuple(tuple) => self.visit_all(&tuple.items),
            Expr::Map(map) => self.visit_all(map.keys.iter().chain(&map.values)),
            Expr::Var(_) | Expr::Const(_) => {}
        }
    }

    /// Visits an expression of which only the truth matters. Elsewhere, `keys.debug or 'true'` must stay `false`.
    fn visit_condition(&mut self, condition: &Expr<'_>) {
        match condition {
            Expr::BinOp(binary) if matches!(binary.op, BinOpKind::ScAnd | BinOpKind::ScOr) => {
                self.visit_condition(&binary.left);
                self.visit_condition(&binary.right);
            }
            Expr::IfExpr(choice) => {
                let parts = [&choice.test_expr, &choice.true_expr].into_iter().chain(&choice.false_expr);
                parts.for_each(|part| self.visit_condition(part));
            }
            _ => self.visit_and_filter(condition, "|__condition"),
        }
    }

    fn check_ordering(&mut self, span: Span, operands: &[&Expr<'_>]) {
        // The span of a comparison begins one token early.
        let first_token = self.token_starts.partition_point(|start| *start <= span.start_offset);
        self.insert(self.token_starts[first_token] as usize, " __ordered(");
        for operand in &operands[..operands.len() - 1] {
            let end = operand.span().end_offset as usize;
            let operator = end + self.source[end..].find(['<', '>']).unwrap_or_default();
            self.insert(operator, ", '");
            self.insert(operator + 1 + usize::from(self.source[operator + 1..].starts_with('=')), "',");
        }
        self.insert(span.end_offset as usize, ")");
    }

    /// Visits a value for an attribute of `namespace`. The attribute `unchanged` may become its own value without a check,
    /// because checking the whole list at each append would take quadratic time.
    fn visit_assigned(&mut self, value: &Expr<'_>, namespace: &str, unchanged: Option<&str>) {
        use BinOpKind::{Add, Mul, ScAnd, ScOr};
        match value {
            Expr::BinOp(binary) if matches!(binary.op, ScAnd) => {
                self.visit_condition(&binary.left);
                self.visit_assigned(&binary.right, namespace, unchanged);
            }
            Expr::BinOp(binary) if matches!(binary.op, Add | Mul | ScOr) => {
                // minijinja bounds how deeply sums nest, but not products.
                let unchanged = unchanged.filter(|_| !matches!(binary.op, Mul));
                self.visit_assigned(&binary.left, namespace, unchanged);
                self.visit_assigned(&binary.right, namespace, unchanged);
            }
            Expr::IfExpr(choice) => {
                self.visit_condition(&choice.test_expr);
                for branch in [&choice.true_expr].into_iter().chain(&choice.false_expr) {
                    self.visit_assigned(branch, namespace, unchanged);
                }
            }
            Expr::List(list) => list.items.iter().for_each(|item| self.visit_assigned(item, namespace, None)),
            Expr::Tuple(tuple) => tuple.items.iter().for_each(|item| self.visit_assigned(item, namespace, None)),
            Expr::Map(map) => {
                map.keys.iter().chain(&map.values).for_each(|item| self.visit_assigned(item, namespace, None));
            }
            _ if unchanged.is_some_and(|name| as_attribute(value) == Some((namespace, name))) => {}
            _ => self.visit_and_filter(value, &format!("|__assigned({namespace})")),
        }
    }

    /// Appends `filter` unless the expression is a literal or has an operator. So it needs no parentheses.
    fn visit_and_filter(&mut self, expression: &Expr<'_>, filter: &str) {
        self.visit(expression);
        if matches!(
            expression,
            Expr::Var(_) | Expr::GetAttr(_) | Expr::GetItem(_) | Expr::Slice(_) | Expr::Call(_) | Expr::Filter(_)
        ) {
            self.insert(expression.span().end_offset as usize, filter);
        }
    }

    fn visit_macro(&mut self, definition: &Macro<'_>) {
        self.visit_block(&definition.defaults, &definition.body);
    }

    fn visit_block<'e>(&mut self, expressions: impl IntoIterator<Item = &'e Expr<'e>>, body: &[Stmt<'_>]) {
        self.visit_all(expressions);
        self.visit_statements(body);
    }

    fn visit_call<'e>(&mut self, receiver: impl IntoIterator<Item = &'e Expr<'e>>, arguments: &[CallArg<'_>]) {
        self.visit_all(receiver);
        for CallArg::Pos(it) | CallArg::Kwarg(_, it) | CallArg::PosSplat(it) | CallArg::KwargSplat(it) in arguments {
            self.visit(it);
        }
    }

    fn visit_all<'e>(&mut self, expressions: impl IntoIterator<Item = &'e Expr<'e>>) {
        expressions.into_iter().for_each(|expression| self.visit(expression));
    }

    fn insert(&mut self, offset: usize, text: &str) {
        self.insertions.push((offset, text.to_owned()));
    }
}

/// Returns both names of an expression such as `ns.list`.
fn as_attribute<'a>(expression: &Expr<'a>) -> Option<(&'a str, &'a str)> {
    let Expr::GetAttr(attribute) = expression else { return None };
    let Expr::Var(owner) = &attribute.expr else { return None };
    Some((owner.id, attribute.name))
}
