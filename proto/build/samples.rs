//! Generates code for the golden wire format test: one sample of each message with all fields set, and a function that
//! decodes and re-encodes it. Each `oneof` member gets its own sample.

use std::{collections::BTreeMap, fmt::Write as _};

use prost_types::{
    DescriptorProto, FieldDescriptorProto, FileDescriptorSet,
    field_descriptor_proto::{Label, Type},
};

/// Nesting limit; none of our messages is this deep.
const DEPTH_MAX: usize = 8;

type MessageDescriptors<'a> = BTreeMap<String, &'a DescriptorProto>;

fn write_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push((value & 0x7f) as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

fn write_key(out: &mut Vec<u8>, field: &FieldDescriptorProto, wire: u64) {
    write_varint(out, (field.number() as u64) << 3 | wire);
}

fn write_length_delimited(out: &mut Vec<u8>, field: &FieldDescriptorProto, value: &[u8]) {
    write_key(out, field, 2);
    write_varint(out, value.len() as u64);
    out.extend_from_slice(value);
}

fn sample_number(field: &FieldDescriptorProto) -> u64 {
    match field.r#type() {
        Type::Bool | Type::Enum => 1,
        _ => field.number() as u64,
    }
}

fn write_field(out: &mut Vec<u8>, field: &FieldDescriptorProto, messages: &MessageDescriptors, depth: usize) {
    let repeated = field.label() == Label::Repeated;
    match field.r#type() {
        Type::Message => {
            let inner = messages[field.type_name()];
            let inner = if depth < DEPTH_MAX {
                encode_sample(inner, None, messages, depth + 1)
            } else {
                Vec::new()
            };
            write_length_delimited(out, field, &inner);
        }
        Type::String | Type::Bytes => {
            write_length_delimited(out, field, format!("f{}", field.number()).as_bytes());
            if repeated {
                write_length_delimited(out, field, b"more");
            }
        }
        Type::Float => {
            write_key(out, field, 5);
            out.extend_from_slice(&(field.number() as f32 + 0.5).to_le_bytes());
        }
        Type::Double if repeated => {
            write_length_delimited(out, field, &(f64::from(field.number()) + 0.5).to_le_bytes())
        }
        Type::Double => {
            write_key(out, field, 1);
            out.extend_from_slice(&(f64::from(field.number()) + 0.5).to_le_bytes());
        }
        Type::Int32 | Type::Int64 | Type::Uint32 | Type::Uint64 | Type::Bool | Type::Enum if repeated => {
            let mut packed = Vec::new();
            write_varint(&mut packed, sample_number(field));
            write_varint(&mut packed, 300);
            write_length_delimited(out, field, &packed);
        }
        Type::Int32 | Type::Int64 | Type::Uint32 | Type::Uint64 | Type::Bool | Type::Enum => {
            write_key(out, field, 0);
            write_varint(out, sample_number(field));
        }
        other => panic!("{}: add the type {other:?} to build/samples.rs", field.name()),
    }
}

/// The index of the `oneof` that a field belongs to. The synthetic one of an `optional` field does not count.
fn oneof_index(field: &FieldDescriptorProto) -> Option<i32> {
    field.oneof_index.filter(|_| !field.proto3_optional())
}

/// Encodes a sample with fields in prost's order: a `oneof` is written at the position of its lowest field number.
fn encode_sample(of: &DescriptorProto, picked: Option<&str>, messages: &MessageDescriptors, depth: usize) -> Vec<u8> {
    let mut places: BTreeMap<i32, &FieldDescriptorProto> = BTreeMap::new();
    for field in &of.field {
        let Some(index) = oneof_index(field) else {
            places.insert(field.number(), field);
            continue;
        };
        let members: Vec<_> = of
            .field
            .iter()
            .filter(|other| oneof_index(other) == Some(index))
            .collect();
        let place = members.iter().map(|member| member.number()).min().unwrap_or_default();
        let taken = members
            .iter()
            .find(|member| picked == Some(member.name()))
            .or(members.first());
        if let Some(taken) = taken {
            places.insert(place, taken);
        }
    }
    let mut out = Vec::new();
    places
        .values()
        .for_each(|field| write_field(&mut out, field, messages, depth));
    out
}

/// The source of `samples.rs`.
pub(crate) fn write(files: &FileDescriptorSet) -> String {
    let mut messages = MessageDescriptors::new();
    let mut top = Vec::new();
    for file in &files.file {
        for one in &file.message_type {
            let name = format!("{}.{}", file.package(), one.name());
            for nested in &one.nested_type {
                messages.insert(format!(".{name}.{}", nested.name()), nested);
            }
            messages.insert(format!(".{name}"), one);
            top.push((name, file.package().to_owned(), one));
        }
    }
    let (mut samples, mut arms) = (String::new(), String::new());
    for (name, package, one) in &top {
        let module = package.trim_start_matches("isthmus.").replace('.', "::");
        writeln!(
            arms,
            "        {name:?} => Some(again_as::<crate::{module}::{}>(bytes)),",
            one.name()
        )
        .unwrap();
        let sample = encode_sample(one, None, &messages, 0);
        writeln!(samples, "    ({name:?}, &{sample:?}),").unwrap();
        for member in one.field.iter().filter(|field| oneof_index(field).is_some()) {
            let sample = encode_sample(one, Some(member.name()), &messages, 0);
            writeln!(samples, "    (\"{name}#{}\", &{sample:?}),", member.name()).unwrap();
        }
    }
    format!(
        "/// A sample of every message.\npub const SAMPLES: &[(&str, &[u8])] = &[\n{samples}];\n\n\
         /// Reads bytes as a message and writes them again; none when there is no such message.\n\
         pub fn again(message: &str, bytes: &[u8]) -> Option<Result<Vec<u8>, prost::DecodeError>> {{\n    match message {{\n\
         {arms}        _ => None,\n    }}\n}}\n"
    )
}
