//! The DNS wire format (RFC 1035, RFC 6891).

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::kind;
use crate::lookup::Record;

const HEADER: usize = 12;
const MAX_NAME: usize = 255;
const MAX_LABEL: usize = 63;
/// The UDP size limit of a client without EDNS.
const PLAIN_UDP: u16 = 512;
/// The largest UDP payload that avoids fragmentation (DNS flag day 2020).
const MAX_UDP: u16 = 1232;
const IN: u16 = 1;
const ANY_CLASS: u16 = 255;
/// A compression pointer to the question's name.
const QUESTION: [u8; 2] = [0xc0, HEADER as u8];

// Header flags: response, opcode, recursion desired, checking disabled.
const FLAG_QR: u16 = 0x8000;
const OPCODE_MASK: u16 = 0x7800;
const FLAG_RD: u16 = 0x0100;
const FLAG_CD: u16 = 0x0010;
/// The length of an EDNS OPT record without options.
const OPT_LENGTH: usize = 11;

/// A response code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Code {
    /// Success, possibly with no data.
    NoError = 0,
    /// The query is malformed.
    FormErr = 1,
    /// This server or an upstream server failed.
    ServFail = 2,
    /// The name does not exist.
    NxDomain = 3,
    /// The query kind is not implemented.
    NotImp = 4,
    /// The query is refused by policy.
    Refused = 5,
}

/// Why a message is not a valid query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a DNS query")]
pub enum Malformed {
    /// Must not be answered: too short, or itself a response.
    Silent,
    /// To be answered with this code; the header's id and flags are in the message.
    Refuse(Code),
}

/// One question.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Query {
    /// The query id.
    pub id: u16,
    /// The name in lower case, without the last dot. Dots, backslashes and bytes other than
    /// visible ASCII in a label are escaped as `\DDD`.
    pub name: String,
    /// The query type.
    pub kind: u16,
    /// The maximum UDP response size, in bytes.
    pub udp_limit: usize,
    /// Whether the client speaks EDNS.
    pub edns: bool,
    flags: u16,
    /// The original question section, so that the reply keeps the name's case.
    question: Vec<u8>,
}

fn u16_at(message: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_be_bytes([*message.get(at)?, *message.get(at + 1)?]))
}

impl Query {
    /// Reads a message.
    ///
    /// # Errors
    /// [`Malformed`] says whether and how to answer.
    pub fn parse(message: &[u8]) -> Result<Self, Malformed> {
        if message.len() < HEADER {
            return Err(Malformed::Silent);
        }

        let header = |offset| u16_at(message, offset);
        let id = header(0).ok_or(Malformed::Silent)?;
        let flags = header(2).unwrap_or(0);
        if flags & FLAG_QR != 0 {
            return Err(Malformed::Silent);
        }
        if flags & OPCODE_MASK != 0 {
            return Err(Malformed::Refuse(Code::NotImp));
        }

        let format_error = Malformed::Refuse(Code::FormErr);
        // QDCOUNT, ANCOUNT and NSCOUNT: one question and no records.
        if header(4) != Some(1) || header(6) != Some(0) || header(8) != Some(0) {
            return Err(format_error);
        }

        let (name, name_end) = read_question_name(message).ok_or(format_error)?;
        let kind = u16_at(message, name_end).ok_or(format_error)?;
        let class = u16_at(message, name_end + 2).ok_or(format_error)?;
        if !matches!(class, IN | ANY_CLASS) {
            return Err(Malformed::Refuse(Code::Refused));
        }

        let question_end = name_end + 4;
        let question = message.get(HEADER..question_end).ok_or(format_error)?.to_vec();

        // ARCOUNT: an EDNS record may follow the question.
        let has_additional = header(10).unwrap_or(0) > 0;
        let advertised_size = if has_additional { edns_size(message, question_end) } else { None };
        let udp_limit = usize::from(advertised_size.unwrap_or(PLAIN_UDP).clamp(PLAIN_UDP, MAX_UDP));
        let edns = advertised_size.is_some();
        Ok(Self { id, name, kind, udp_limit, edns, flags, question })
    }

    /// Creates a query to send upstream.
    pub fn new(id: u16, name: &str, kind: u16) -> Self {
        let mut question = Vec::new();
        put_name(&mut question, name);
        question.extend(kind.to_be_bytes());
        question.extend(IN.to_be_bytes());
        let name = name.to_ascii_lowercase();
        Self { id, name, kind, udp_limit: MAX_UDP.into(), edns: true, flags: FLAG_RD, question }
    }

    /// Encodes it for an upstream server, with recursion desired and EDNS.
    pub fn bytes(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(HEADER + self.question.len() + OPT_LENGTH);
        // Set RD, and pass on the client's CD and AD flags.
        let flags = FLAG_RD | self.flags & 0x0030;
        for word in [self.id, flags, 1, 0, 0, 1] {
            out.extend(word.to_be_bytes());
        }
        out.extend_from_slice(&self.question);
        put_opt(&mut out);
        out
    }

    /// The cache key, which ignores the query id and letter case: the name, the type, and the CD
    /// flag above the class.
    pub fn key(&self) -> (&str, u16, u16) {
        let class = self.question.last().copied().unwrap_or_default();
        (&self.name, self.kind, (self.flags & FLAG_CD) << 8 | u16::from(class))
    }

    /// Whether a message answers this question.
    pub fn is_answered_by(&self, message: &[u8]) -> bool {
        let end = HEADER + self.question.len();
        u16_at(message, 0) == Some(self.id)
            && u16_at(message, 2).is_some_and(|flags| flags & FLAG_QR != 0)
            && u16_at(message, 4) == Some(1)
            && message.get(HEADER..end).is_some_and(|q| q.eq_ignore_ascii_case(&self.question))
    }

    /// Rewrites an upstream response with this query's id and question.
    pub fn adopt(&self, message: &[u8]) -> Vec<u8> {
        let mut out = message.to_vec();
        out[..2].copy_from_slice(&self.id.to_be_bytes());
        let end = HEADER + self.question.len();
        if let Some(question) = out.get_mut(HEADER..end) {
            question.copy_from_slice(&self.question);
        }
        out
    }
}

/// The UDP payload size of the OPT record, which directly follows a query's question.
fn edns_size(message: &[u8], at: usize) -> Option<u16> {
    let opt = message.get(at) == Some(&0) && u16_at(message, at + 1) == Some(kind::OPT);
    u16_at(message, at + 3).filter(|_| opt)
}

/// A question's name in lower case, and its end offset. Questions are not compressed.
fn read_question_name(message: &[u8]) -> Option<(String, usize)> {
    let mut name = String::new();
    let mut offset = HEADER;
    loop {
        let length = usize::from(*message.get(offset)?);
        if length == 0 {
            return Some((name, offset + 1));
        }

        let label = message.get(offset + 1..offset + 1 + length)?;
        offset += 1 + length;
        if length > MAX_LABEL || offset - HEADER >= MAX_NAME {
            return None;
        }

        if !name.is_empty() {
            name.push('.');
        }
        for byte in label {
            match byte {
                b'.' | b'\\' | 0..=b' ' | 127.. => name.push_str(&format!("\\{byte:03}")),
                byte => name.push(char::from(byte.to_ascii_lowercase())),
            }
        }
    }
}

fn put_name(out: &mut Vec<u8>, name: &str) {
    for label in name.split('.').filter(|label| !label.is_empty()) {
        let bytes = &label.as_bytes()[..label.len().min(MAX_LABEL)];
        out.push(bytes.len() as u8);
        out.extend_from_slice(bytes);
    }
    out.push(0);
}

fn put_opt(out: &mut Vec<u8>) {
    out.push(0);
    out.extend(kind::OPT.to_be_bytes());
    out.extend(MAX_UDP.to_be_bytes());
    out.extend([0; 6]);
}

/// An answer that is being written.
#[derive(Debug)]
pub struct Reply<'q> {
    query: &'q Query,
    out: Vec<u8>,
    counts: [u16; 3],
    limit: usize,
    truncated: bool,
}

/// The sections of a response, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Section {
    Answer,
    Authority,
    Additional,
}

impl<'q> Reply<'q> {
    /// An answer of at most `limit` bytes.
    pub fn new(query: &'q Query, code: Code, limit: usize) -> Self {
        let mut out = Vec::with_capacity(128);
        // QR, AA and RA, with the query's RD and CD.
        let flags = 0x8480 | query.flags & 0x0110 | u16::from(code as u8);
        for word in [query.id, flags, 1, 0, 0, 0] {
            out.extend(word.to_be_bytes());
        }
        out.extend_from_slice(&query.question);
        Self { query, out, counts: [0; 3], limit, truncated: false }
    }

    /// The error response to a malformed query; `None` if it cannot be answered.
    pub fn refusal(message: &[u8], why: Malformed) -> Option<Vec<u8>> {
        let Malformed::Refuse(code) = why else { return None };
        let mut out = message.get(..HEADER)?.to_vec();
        out[2] = out[2] & 0x79 | 0x80;
        out[3] = code as u8;
        out[4..].fill(0);
        Some(out)
    }

    /// Adds a record to the answer; `owner` is the question's name when it is `None`.
    pub fn answer(&mut self, owner: Option<&str>, record: &Record, ttl: u32) {
        self.put(Section::Answer, owner, record, ttl);
    }

    /// Adds a record to the authority section.
    pub fn authority(&mut self, owner: &str, record: &Record, ttl: u32) {
        self.put(Section::Authority, Some(owner), record, ttl);
    }

    /// Adds a record to the additional section, if it fits.
    pub fn additional(&mut self, owner: &str, record: &Record, ttl: u32) {
        self.put(Section::Additional, Some(owner), record, ttl);
    }

    fn put(&mut self, section: Section, owner: Option<&str>, record: &Record, ttl: u32) {
        if self.truncated {
            return;
        }

        let record_start = self.out.len();
        match owner {
            None => self.out.extend(QUESTION),
            Some(owner) => put_name(&mut self.out, owner),
        }
        self.out.extend(record.kind().to_be_bytes());
        self.out.extend(IN.to_be_bytes());
        self.out.extend(ttl.to_be_bytes());

        let length_at = self.out.len();
        self.out.extend([0; 2]);
        put_data(&mut self.out, record);
        let length = (self.out.len() - length_at - 2) as u16;
        self.out[length_at..length_at + 2].copy_from_slice(&length.to_be_bytes());

        let room = self.limit - if self.query.edns { OPT_LENGTH } else { 0 };
        if self.out.len() > room {
            self.out.truncate(record_start);
            self.truncated = section == Section::Answer;
            return;
        }
        self.counts[section as usize] += 1;
    }

    /// The message.
    pub fn finish(mut self) -> Vec<u8> {
        if self.query.edns {
            put_opt(&mut self.out);
            self.counts[Section::Additional as usize] += 1;
        }
        for (at, count) in [6, 8, 10].into_iter().zip(self.counts) {
            self.out[at..at + 2].copy_from_slice(&count.to_be_bytes());
        }
        if self.truncated {
            self.out[2] |= 0x02;
        }
        self.out
    }
}

fn put_data(out: &mut Vec<u8>, record: &Record) {
    match record {
        Record::Address(IpAddr::V4(address)) => out.extend(address.octets()),
        Record::Address(IpAddr::V6(address)) => out.extend(address.octets()),
        Record::Alias(name) | Record::Pointer(name) | Record::NameServer(name) => {
            put_name(out, name);
        }
        Record::Raw(_, data) => out.extend_from_slice(data),
        Record::Text(text) => {
            let text = &text.as_bytes()[..text.len().min(255)];
            out.push(text.len() as u8);
            out.extend_from_slice(text);
        }
        Record::Service { weight, port, target } => {
            for number in [0, *weight, *port] {
                out.extend(number.to_be_bytes());
            }
            put_name(out, target);
        }
        Record::Authority { domain, serial, least } => {
            for prefix in ["ns.dns", "hostmaster"] {
                let mut name = String::from(prefix);
                name.push('.');
                name.push_str(domain);
                put_name(out, &name);
            }
            // Serial, refresh, retry, expire and minimum TTL.
            for number in [*serial, 7200, 1800, 86_400, *least] {
                out.extend(number.to_be_bytes());
            }
        }
    }
}

/// The offset after a name, which may be compressed.
fn skip_name(message: &[u8], mut at: usize) -> Option<usize> {
    loop {
        match *message.get(at)? {
            0 => return Some(at + 1),
            0xc0.. => return Some(at + 2),
            length => at += 1 + usize::from(length),
        }
    }
}

/// The location of one record in a message.
struct Place {
    kind: u16,
    ttl_at: usize,
    data: core::ops::Range<usize>,
}

/// The records of a message, in order, as far as they can be read.
fn records(message: &[u8]) -> impl Iterator<Item = Place> {
    let count = |at| usize::from(u16_at(message, at).unwrap_or(0));
    let total = count(6) + count(8) + count(10);
    let mut at = (0..count(4)).try_fold(HEADER, |at, _| Some(skip_name(message, at)? + 4));
    (0..total).map_while(move |_| {
        let head = skip_name(message, at?)?;
        let length = usize::from(u16_at(message, head + 8)?);
        let data = head + 10..head + 10 + length;
        message.get(data.clone())?;
        at = Some(data.end);
        Some(Place { kind: u16_at(message, head)?, ttl_at: head + 4, data })
    })
}

/// The addresses in an upstream response, regardless of aliases.
pub fn addresses_in(message: &[u8]) -> Vec<IpAddr> {
    let answers = usize::from(u16_at(message, 6).unwrap_or(0));
    let found = records(message).take(answers).filter_map(|place| {
        let data = &message[place.data];
        match place.kind {
            kind::A => Some(IpAddr::V4(Ipv4Addr::from(<[u8; 4]>::try_from(data).ok()?))),
            kind::AAAA => Some(IpAddr::V6(Ipv6Addr::from(<[u8; 16]>::try_from(data).ok()?))),
            _ => None,
        }
    });
    found.collect()
}

/// The response to `query` from the response for a rewritten name: its records of the query's
/// type, with the query's name as their owner.
pub fn renamed(query: &Query, message: &[u8], limit: usize) -> Vec<u8> {
    let codes = [Code::NoError, Code::NxDomain, Code::Refused];
    let code = codes.into_iter().find(|code| message[3] & 15 == *code as u8);
    let mut reply = Reply::new(query, code.unwrap_or(Code::ServFail), limit);
    let answers = records(message).take(usize::from(u16_at(message, 6).unwrap_or(0)));
    for place in answers.filter(|place| place.kind == query.kind || query.kind == kind::ANY) {
        if let Some(data) = uncompressed(message, &place) {
            reply.answer(None, &Record::Raw(place.kind, data), ttl_of(message, &place));
        }
    }
    reply.finish()
}

/// A record's data with whole names. Only these types can have compressed ones (RFC 3597).
fn uncompressed(message: &[u8], place: &Place) -> Option<Vec<u8>> {
    let (fixed_bytes, name_count) = match place.kind {
        kind::NS | kind::CNAME | kind::PTR => (0, 1),
        kind::SOA => (0, 2),
        kind::MX => (2, 1),
        kind::SRV => (6, 1),
        _ => (0, 0),
    };

    let mut offset = place.data.start + fixed_bytes;
    let mut data = message.get(place.data.start..offset)?.to_vec();
    for _ in 0..name_count {
        data.extend(uncompressed_name(message, offset)?);
        offset = skip_name(message, offset)?;
    }

    data.extend(message.get(offset..place.data.end)?);
    Some(data)
}

fn uncompressed_name(message: &[u8], mut offset: usize) -> Option<Vec<u8>> {
    let mut name = Vec::new();
    // Each step reads a label or a pointer, so a loop of pointers ends too.
    for _ in 0..MAX_NAME {
        match usize::from(*message.get(offset)?) {
            0 => return (name.len() < MAX_NAME).then(|| [name, [0].into()].concat()),
            0xc0.. => offset = usize::from(u16_at(message, offset)? & 0x3fff),
            length => {
                name.extend(message.get(offset..=offset + length)?);
                offset += 1 + length;
            }
        }
    }
    None
}

fn ttl_of(message: &[u8], place: &Place) -> u32 {
    let bytes = message.get(place.ttl_at..place.ttl_at + 4);
    let ttl = bytes.and_then(|bytes| bytes.try_into().ok()).map_or(0, u32::from_be_bytes);
    // RFC 2308: a negative answer's TTL is limited by the SOA's MINIMUM field.
    let least = match place.kind {
        kind::SOA => message.get(place.data.end.saturating_sub(4)..place.data.end),
        _ => None,
    };
    let least = least.and_then(|bytes| bytes.try_into().ok()).map_or(ttl, u32::from_be_bytes);
    ttl.min(least)
}

/// The lowest TTL in a response, in seconds; `None` if it has none.
pub fn least_ttl(message: &[u8]) -> Option<u32> {
    let lasting = records(message).filter(|place| place.kind != kind::OPT);
    lasting.map(|place| ttl_of(message, &place)).min()
}

/// Subtracts `age` seconds from every record's TTL.
pub fn set_ttls(message: &mut [u8], age: u32) {
    let places: Vec<Place> = records(message).filter(|place| place.kind != kind::OPT).collect();
    for place in places {
        let left = ttl_of(message, &place).saturating_sub(age);
        if let Some(bytes) = message.get_mut(place.ttl_at..place.ttl_at + 4) {
            bytes.copy_from_slice(&left.to_be_bytes());
        }
    }
}
