//! The server side of the frame codec, independent of the client under test.

use std::collections::HashMap;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Mutex;

use serde_json::{Value, json};

#[derive(Debug, Clone, Default)]
pub struct Frame {
    pub code: i32,
    pub opaque: i32,
    pub one_way: bool,
    pub is_response: bool,
    pub remark: Option<&'static str>,
    pub fields: HashMap<String, String>,
    pub body: Vec<u8>,
}

impl Frame {
    pub fn answer(code: i32) -> Self {
        Self { code, ..Self::default() }
    }

    pub fn request(code: i32) -> Self {
        Self { code, ..Self::default() }
    }

    pub fn with(mut self, name: &str, value: impl ToString) -> Self {
        self.fields.insert(name.to_owned(), value.to_string());
        self
    }

    pub fn with_remark(self, remark: &'static str) -> Self {
        Self { remark: Some(remark), ..self }
    }

    pub fn with_body(mut self, body: impl Into<Vec<u8>>) -> Self {
        self.body = body.into();
        self
    }

    pub fn number(&self, name: &str) -> i64 {
        let value = self.fields.get(name).unwrap_or_else(|| panic!("no {name} in {self:?}"));
        value.parse().unwrap_or_else(|_| panic!("{name} in {self:?}"))
    }

    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap()
    }

    /// Reads a frame. Returns `None` if the connection is closed.
    pub fn read(stream: &mut TcpStream) -> Option<Self> {
        let mut word = [0; 4];
        stream.read_exact(&mut word).ok()?;
        let mut rest = vec![0; u32::from_be_bytes(word) as usize];
        stream.read_exact(&mut rest).ok()?;
        let header = u32::from_be_bytes(rest[..4].try_into().unwrap()) as usize;
        let body = rest.split_off(4 + header);
        let header: Value = serde_json::from_slice(&rest[4..]).unwrap();
        let number = |name: &str| i32::try_from(header[name].as_i64().unwrap()).unwrap();
        let fields = header["extFields"].as_object().into_iter().flatten();
        Some(Self {
            code: number("code"),
            opaque: number("opaque"),
            one_way: number("flag") & 2 != 0,
            is_response: number("flag") & 1 != 0,
            remark: None,
            fields: fields.map(|(k, v)| (k.clone(), v.as_str().unwrap().to_owned())).collect(),
            body,
        })
    }

    /// Writes the frame, and ignores a closed connection.
    pub fn write(&self, opaque: i32, flag: i32, output: &Mutex<TcpStream>) {
        let frame = self.encode(opaque, flag);
        let _ = output.lock().unwrap().write_all(&frame);
    }

    pub fn encode(&self, opaque: i32, flag: i32) -> Vec<u8> {
        let header = json!({
            "code": self.code, "flag": flag, "language": "JAVA", "opaque": opaque, "version": 479,
            "serializeTypeCurrentRPC": "JSON", "extFields": self.fields,
            "remark": self.remark.unwrap_or("as told"),
        });
        let header = serde_json::to_vec(&header).unwrap();
        let mut frame = Vec::new();
        let length = u32::try_from(4 + header.len() + self.body.len()).unwrap();
        frame.extend(length.to_be_bytes());
        frame.extend(u32::try_from(header.len()).unwrap().to_be_bytes());
        frame.extend(header);
        frame.extend(&self.body);
        frame
    }
}
