// The byte layouts of docs/reference/protocol.md.

export const Opcode = {
  HELLO: 1, HELLO_OK: 2, REQUESTS: 3, RESPONSES: 4, PING: 5, PONG: 6, GOODBYE: 7, ERROR: 8,
  CREDIT: 9, CANCEL: 11, TAKEN: 12, LEAVING: 13, PIECE: 14, PROOF: 16,
};
export const REQUEST_HEAD_BYTES = 24;
const HEADER_BYTES = 32, RESPONSE_HEAD_BYTES = 16, PIECE_BYTES = 16 << 10;
const MESSAGE_CONTINUES = 4, FINAL_REFUSAL = 8;

export function encodeFrame(opcode, parts = [], session = 0n, lowestOpen = 0n) {
  const header = Buffer.alloc(HEADER_BYTES);
  header.write('KVN1');
  header.writeUInt8(opcode, 4);
  header.writeUInt32LE(opcode === Opcode.REQUESTS ? parts.length : 0, 8);
  header.writeBigUInt64LE(session, 16);
  header.writeBigUInt64LE(lowestOpen, 24);
  return Buffer.concat([header, ...parts]);
}

/** Yields what to send for a frame: itself, or its pieces if it is long. */
export function* split(frame) {
  if (frame.length <= PIECE_BYTES) return yield frame;
  for (let offset = 0; offset < frame.length; offset += PIECE_BYTES) {
    const piece = encodeFrame(Opcode.PIECE, [frame.subarray(offset, offset + PIECE_BYTES)]);
    piece.writeUInt32LE(frame.length, 8);
    yield piece;
  }
}

/** Returns a function that decodes a frame. It returns null if more pieces must follow. */
export function joiner() {
  const pieces = [];
  let bytes = 0;
  return frame => {
    const message = decodeFrame(frame);
    if (message.opcode !== Opcode.PIECE) return message;
    pieces.push(message.body);
    bytes += message.body.length;
    if (bytes < message.count) return null;
    bytes = 0;
    return decodeFrame(Buffer.concat(pieces.splice(0)));
  };
}

/** Whether the frame is a PROOF with this routing id. */
export function isProof(frame, routingId) {
  const hasId = frame.subarray(HEADER_BYTES).equals(Buffer.from(routingId));
  return hasId && decodeFrame(frame).opcode === Opcode.PROOF;
}

export function encodeRequest({ id, kind, window = 0, sequence, body }) {
  const item = Buffer.allocUnsafe(body.length + REQUEST_HEAD_BYTES); // Each byte is written below.
  item.writeUInt32LE(id, 0);
  item.writeUInt32LE(body.length, 4);
  item.writeUInt32LE(kind.number, 8); // With three bytes of zeros.
  item.writeUInt32LE(window, 12);
  item.writeBigUInt64LE(sequence, 16);
  item.set(body, REQUEST_HEAD_BYTES);
  return item;
}

export function encodeUint32(number) {
  const bytes = Buffer.alloc(4);
  bytes.writeUInt32LE(number);
  return bytes;
}

function decodeFrame(frame) {
  if (frame.length < HEADER_BYTES || frame.toString('latin1', 0, 4) !== 'KVN1') {
    throw new Error('the server is not kvnode');
  }
  const opcode = frame.readUInt8(4);
  return { opcode, count: frame.readUInt32LE(8), body: frame.subarray(HEADER_BYTES) };
}

export function decodeResponses(items, count) {
  const responses = [];
  let offset = 0;
  while (responses.length < count) {
    const end = offset + RESPONSE_HEAD_BYTES + items.readUInt32LE(offset + 4);
    responses.push({
      id: items.readUInt32LE(offset),
      code: items.readUInt8(offset + 8),
      continues: Boolean(items.readUInt8(offset + 9) & MESSAGE_CONTINUES),
      final: Boolean(items.readUInt8(offset + 9) & FINAL_REFUSAL),
      body: items.subarray(offset + RESPONSE_HEAD_BYTES, end),
    });
    offset = end;
  }
  if (offset !== items.length) throw new Error('a RESPONSES message has the wrong length');
  return responses;
}
