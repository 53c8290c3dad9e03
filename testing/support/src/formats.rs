//! Checks the stored and transmitted layouts against one reviewed transcript, `testing/support/testdata/formats.txt`.
//!
//! ```
//! # use muster_test_support::formats::Section;
//! #[derive(serde::Deserialize)]
//! struct Row(u64, Option<String>);
//!
//! let mut section = Section::new("Example");
//! section.layout::<Row>("a row").bytes("its name", b"r1");
//! assert_eq!(section.render(), "a row: Row\nits name: 7231\n\nstruct Row(u64, Option<str>)\n");
//! ```
//!
//! Most of these types are private, so each section belongs to a unit test near them. serde-reflection traces the types
//! that use serde, and so finds every field and variant. A layout that is encoded by hand is shown as the bytes of a sample.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::fs::{self, File};
use std::{env, iter};

use serde::Serialize;
use serde::de::value::{MapAccessDeserializer, MapDeserializer};
use serde::de::{DeserializeOwned, Deserializer, IntoDeserializer};
use serde_reflection::{
    ContainerFormat, Format, FormatHolder, Named, Registry, Samples, Tracer, TracerConfig, VariantFormat,
};

const TRANSCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/formats.txt");
const HEADING: &str = "\n## ";

/// One section of the transcript.
pub struct Section {
    title: &'static str,
    new_tracer: Box<dyn Fn() -> (Tracer, Samples)>,
    tracer: Tracer,
    samples: Samples,
    /// The types that were traced apart from `tracer`.
    separate_types: Registry,
    lines: String,
    roots: Vec<Format>,
    in_other_sections: &'static [&'static str],
}

impl Section {
    /// Begins the section with this title.
    pub fn new(title: &'static str) -> Self {
        Self::with_samples(title, Vec::new(), ())
    }

    /// Like [`Self::new`], for decoders that refuse the tracer's made-up values. Every byte string is `byte_string`
    /// instead, and every struct that also occurs in `value` has its value from there.
    pub fn with_samples(title: &'static str, byte_string: Vec<u8>, value: impl Serialize + 'static) -> Self {
        let new_tracer = move || {
            // UUIDs have 16 bytes, and lease ids are not 0.
            let config = TracerConfig::default().default_borrowed_bytes_value(&[1; 16]).default_u64_value(1);
            let config = config.default_byte_buf_value(byte_string.clone()).record_samples_for_structs(true);
            let (mut tracer, mut samples) = (Tracer::new(config), Samples::new());
            tracer.trace_value(&mut samples, &value).expect("the sample can be traced");
            (tracer, samples)
        };
        let (tracer, samples) = new_tracer();
        Self {
            title,
            new_tracer: Box::new(new_tracer),
            tracer,
            samples,
            separate_types: Registry::new(),
            lines: String::new(),
            roots: Vec::new(),
            in_other_sections: &[],
        }
    }

    /// Shows the layout of `T`, and of all types in it. Each enum inside `T` also needs a call of [`Self::variants`].
    pub fn layout<T: DeserializeOwned>(&mut self, label: &str) -> &mut Self {
        let format = self.trace::<T>();
        self.add_root(label, format)
    }

    /// Traces all variants of an enum inside another type. The tracer can iterate only over an outermost enum.
    pub fn variants<T: DeserializeOwned>(&mut self) -> &mut Self {
        self.trace::<T>();
        self
    }

    /// Like [`Self::layout`], for an enum of tuple variants that contain different kinds of `Result`.
    ///
    /// A tracer allows only one type of each name, so every variant gets a tracer of its own.
    pub fn layout_with_results<T: DeserializeOwned + Debug>(&mut self, label: &str, name: &str) -> &mut Self {
        let mut variants = BTreeMap::new();
        for index in 0.. {
            let (mut tracer, samples) = (self.new_tracer)();
            let Some((variant, mut format)) = trace_variant::<T>(&mut tracer, &samples, index) else { break };
            let result = format!("{variant}Result");
            let mut rename = |format: &mut Format| {
                if *format == Format::TypeName("Result".to_owned()) {
                    *format = Format::TypeName(result.clone());
                }
                Ok(())
            };
            format.visit_mut(&mut rename).unwrap();
            for (inner, layout) in tracer.registry_unchecked() {
                self.separate_types.insert(if inner == "Result" { result.clone() } else { inner }, layout);
            }
            let value = match format {
                Format::Unit => VariantFormat::Unit,
                Format::Tuple(fields) => VariantFormat::Tuple(fields),
                field => VariantFormat::NewType(field.into()),
            };
            variants.insert(index, Named { name: variant, value });
        }
        self.separate_types.insert(name.to_owned(), ContainerFormat::Enum(variants));
        self.add_root(label, Format::TypeName(name.to_owned()))
    }

    /// Leaves out the layouts of these types, because other sections show them.
    pub fn refers_to(&mut self, names: &'static [&'static str]) -> &mut Self {
        self.in_other_sections = names;
        self
    }

    /// Shows a sample in hex. Give each field another value, so that swapping two fields changes the bytes.
    pub fn bytes(&mut self, label: &str, bytes: impl AsRef<[u8]>) -> &mut Self {
        let to_hex = |word: &[u8]| word.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        self.text(label, &Vec::from_iter(bytes.as_ref().chunks(8).map(to_hex)).join(" "))
    }

    /// Shows a sample that is text.
    pub fn text(&mut self, label: &str, text: &str) -> &mut Self {
        self.lines += &format!("{label}: {}\n", text.trim_end().replace('\n', "\n    "));
        self
    }

    /// Returns the text of the section.
    ///
    /// # Panics
    /// When an enum has not been traced completely.
    pub fn render(mut self) -> String {
        let lines = std::mem::take(&mut self.lines);
        let types = self.into_types();
        types.iter().fold(lines, |text, (name, layout)| text + "\n" + &describe_container(name, layout))
    }

    /// Returns the variants in this section's types that none of `values` uses, as `Enum::Variant`.
    pub fn variants_missing_from(self, values: &impl Serialize) -> Vec<String> {
        let mut tracer = Tracer::new(TracerConfig::default());
        tracer.trace_value(&mut Samples::new(), values).unwrap();
        let list = |types: Registry| {
            let mut names = BTreeSet::new();
            for (name, layout) in types {
                if let ContainerFormat::Enum(variants) = layout {
                    names.extend(variants.values().map(|variant| format!("{name}::{}", variant.name)));
                }
            }
            names
        };
        list(self.into_types()).difference(&list(tracer.registry_unchecked())).cloned().collect()
    }

    /// Checks that the transcript has this section. With `UPDATE=1`, rewrites the section instead.
    ///
    /// # Panics
    /// When the section differs.
    pub fn assert_reviewed(self) {
        let (title, in_other_sections) = (self.title, self.in_other_sections);
        let actual = self.render();
        // The tests of other sections may be rewriting the file.
        let lock = File::open(TRANSCRIPT).expect("the transcript exists");
        lock.lock().expect("the transcript can be locked");
        let transcript = fs::read_to_string(TRANSCRIPT).unwrap();
        let mut parts = transcript.split(HEADING);
        let preamble = parts.next().unwrap();
        let mut sections = BTreeMap::from_iter(parts.filter_map(|part| part.split_once("\n\n")));
        let reviewed = sections.insert(title, &actual).unwrap_or_default();
        if env::var_os("UPDATE").is_some() {
            let sections: String = sections.iter().map(|(title, text)| format!("{HEADING}{title}\n\n{text}")).collect();
            return fs::write(TRANSCRIPT, preamble.to_owned() + &sections).expect("the transcript can be written");
        }
        assert!(
            actual == reviewed,
            "the section \"{title}\" of {TRANSCRIPT} differs:\n{}{}\
             Read \"Changing a format\" in CONTRIBUTING.md. If it allows this change, run with UPDATE=1 and review the diff",
            lines_missing_from(&actual, reviewed, '-'),
            lines_missing_from(reviewed, &actual, '+'),
        );
        for name in in_other_sections {
            let is_shown = ["struct", "enum"].iter().any(|kind| transcript.contains(&format!("\n{kind} {name}\n")));
            assert!(is_shown, "no section of {TRANSCRIPT} shows {name}");
        }
    }

    fn trace<T: DeserializeOwned>(&mut self) -> Format {
        let traced = self.tracer.trace_type::<T>(&self.samples);
        traced.unwrap_or_else(|error| panic!("failed to trace {}: {error}", std::any::type_name::<T>())).0
    }

    fn add_root(&mut self, label: &str, format: Format) -> &mut Self {
        self.text(label, &describe(&format));
        self.roots.push(format);
        self
    }

    /// Returns the types that the roots contain, apart from those in other sections.
    fn into_types(self) -> Registry {
        let mut traced = self.separate_types;
        traced.extend(self.tracer.registry_unchecked());
        let mut pending = Vec::from_iter(self.roots.iter().flat_map(type_names_in));
        let mut types = Registry::new();
        while let Some(name) = pending.pop() {
            if types.contains_key(&name) || self.in_other_sections.contains(&name.as_str()) {
                continue;
            }
            let layout = traced[&name].clone();
            if let ContainerFormat::Enum(variants) = &layout {
                // Until the tracer has seen all variants, it numbers some of them from the end of u32.
                let is_complete = variants.keys().copied().eq(0..variants.len() as u32);
                assert!(is_complete, "add `.variants::<{name}>()` to the section \"{}\"", self.title);
            }
            pending.extend(type_names_in(&layout));
            types.insert(name, layout);
        }
        types
    }
}

/// Returns the name and the content of the variant `index` of `T`, or `None` after the last variant.
fn trace_variant<T: DeserializeOwned + Debug>(
    tracer: &mut Tracer,
    samples: &Samples,
    index: u32,
) -> Option<(String, Format)> {
    loop {
        let mut format = Format::unknown();
        let content = Content(serde_reflection::Deserializer::new(tracer, samples, &mut format));
        // serde decodes a map of one entry as a variant and its content.
        let value = match T::deserialize(MapAccessDeserializer::new(MapDeserializer::new(iter::once((index, content)))))
        {
            Err(error) if error.to_string().contains("expected variant index") => return None,
            value => format!("{:?}", value.unwrap()),
        };
        if tracer.check_incomplete_enum("Result").is_none() {
            format.reduce();
            return Some((value.chars().take_while(char::is_ascii_alphanumeric).collect(), format));
        }
    }
}

/// Makes a deserializer the value of a map's entry.
struct Content<D>(D);

impl<'de, D: Deserializer<'de>> IntoDeserializer<'de, D::Error> for Content<D> {
    type Deserializer = D;

    fn into_deserializer(self) -> D {
        self.0
    }
}

fn type_names_in(holder: &impl FormatHolder) -> Vec<String> {
    let mut names = Vec::new();
    let mut collect = |format: &Format| {
        if let Format::TypeName(name) = format {
            names.push(name.clone());
        }
        Ok(())
    };
    holder.visit(&mut collect).expect("all parts of the type were traced");
    names
}

/// Describes a type, with the position of each field or variant.
fn describe_container(name: &str, layout: &ContainerFormat) -> String {
    match layout {
        ContainerFormat::UnitStruct => format!("struct {name}\n"),
        ContainerFormat::NewTypeStruct(field) => format!("struct {name}({})\n", describe(field)),
        ContainerFormat::TupleStruct(fields) => format!("struct {name}({})\n", describe_all(fields)),
        ContainerFormat::Struct(fields) => {
            let lines =
                fields.iter().enumerate().map(|(index, field)| format!("{index:4} {}\n", describe_field(field)));
            format!("struct {name}\n{}", lines.collect::<String>())
        }
        ContainerFormat::Enum(variants) => {
            let lines = variants.iter().map(|(index, variant)| format!("{index:4} {}\n", describe_variant(variant)));
            format!("enum {name}\n{}", lines.collect::<String>())
        }
    }
}

fn describe_variant(Named { name, value }: &Named<VariantFormat>) -> String {
    match value {
        VariantFormat::Unit => name.clone(),
        VariantFormat::NewType(field) => format!("{name}({})", describe(field)),
        VariantFormat::Tuple(fields) => format!("{name}({})", describe_all(fields)),
        VariantFormat::Struct(fields) => {
            format!("{name} {{ {} }}", Vec::from_iter(fields.iter().map(describe_field)).join(", "))
        }
        VariantFormat::Variable(_) => panic!("the variant {name} was not traced"),
    }
}

fn describe_field(Named { name, value }: &Named<Format>) -> String {
    format!("{name}: {}", describe(value))
}

fn describe_all(formats: &[Format]) -> String {
    Vec::from_iter(formats.iter().map(describe)).join(", ")
}

fn describe(format: &Format) -> String {
    match format {
        Format::TypeName(name) => name.clone(),
        Format::Option(content) => format!("Option<{}>", describe(content)),
        Format::Seq(item) => format!("[{}]", describe(item)),
        Format::Map { key, value } => format!("Map<{}, {}>", describe(key), describe(value)),
        Format::Tuple(fields) => format!("({})", describe_all(fields)),
        Format::TupleArray { content, size } => format!("[{}; {size}]", describe(content)),
        primitive => format!("{primitive:?}").to_lowercase(),
    }
}

/// Lists the lines of `text` that `other` lacks, each with the type that it belongs to.
fn lines_missing_from(other: &str, text: &str, sign: char) -> String {
    fn qualify(text: &str) -> impl Iterator<Item = String> {
        text.lines().scan("", |owner, line| {
            if line.starts_with(' ') {
                return Some(format!("{owner}: {}", line.trim_start()));
            }
            *owner = line;
            Some(line.to_owned())
        })
    }
    let known = BTreeSet::from_iter(qualify(other));
    qualify(text).filter(|line| !known.contains(line)).map(|line| format!("{sign} {line}\n")).collect()
}
