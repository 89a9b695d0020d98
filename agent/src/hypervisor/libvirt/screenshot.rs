//! Guest screenshots, converted from QEMU's PPM (<https://netpbm.sourceforge.net/doc/ppm.html>) to
//! PNG.

use novacron_protocol::limits::SCREENSHOT_BYTES_MAX;
use novacron_protocol::{ByteCount, VmId};
use virt::stream::Stream;

use super::connection::Connection;
use super::{CallError, CallResult};

const PIECE_BYTES: usize = 64 << 10;
const PNG: &[u8] = b"\x89PNG\r\n\x1a\n";

impl Connection {
    /// Captures the guest's first display as PNG.
    pub(super) fn screenshot(&self, vm: VmId) -> CallResult<Vec<u8>> {
        let (domain, stream) = (self.domain(vm)?, self.stream()?);
        domain.screenshot(&stream, 0, 0)?;
        match receive(&stream) {
            Ok(picture) => {
                stream.finish()?;
                to_png(picture)
            }
            Err(error) => {
                // Abort the stream, or libvirtd keeps the unread data until the connection closes.
                let _ = stream.abort();
                Err(error)
            }
        }
    }
}

fn receive(stream: &Stream) -> CallResult<Vec<u8>> {
    let (mut picture, mut piece) = (Vec::new(), vec![0; PIECE_BYTES]);
    while let Ok(len @ 1..) = usize::try_from(stream.recv(&mut piece)?) {
        picture.extend_from_slice(&piece[..len]);
        if picture.len() > SCREENSHOT_BYTES_MAX {
            return Err(too_large());
        }
    }
    Ok(picture)
}

fn to_png(picture: Vec<u8>) -> CallResult<Vec<u8>> {
    if picture.starts_with(PNG) {
        return Ok(picture);
    }
    let unknown =
        || CallError::Refused("cannot decode screenshot: unknown image format".to_owned());
    let (width, height, pixels) = read_ppm(&picture).ok_or_else(unknown)?;
    let mut png = Vec::new();
    let mut encoder = png::Encoder::new(&mut png, width, height);
    encoder.set_color(png::ColorType::Rgb);
    encoder.set_depth(png::BitDepth::Eight);
    encoder.set_compression(png::Compression::Fast);
    let written = encoder.write_header().and_then(|mut writer| writer.write_image_data(pixels));
    written.map_err(|error| CallError::Refused(format!("cannot encode screenshot: {error}")))?;
    if png.len() > SCREENSHOT_BYTES_MAX { Err(too_large()) } else { Ok(png) }
}

fn too_large() -> CallError {
    let max = ByteCount(SCREENSHOT_BYTES_MAX as u64);
    CallError::Refused(format!("the screenshot is larger than {max}"))
}

/// Parses a binary PPM image into width, height and RGB pixels.
fn read_ppm(picture: &[u8]) -> Option<(u32, u32, &[u8])> {
    let mut rest = picture.strip_prefix(b"P6")?;
    let mut numbers = [0_u32; 3];
    for number in &mut numbers {
        let digits = rest.trim_ascii_start();
        let len = digits.iter().position(|byte| !byte.is_ascii_digit())?;
        *number = std::str::from_utf8(&digits[..len]).ok()?.parse().ok()?;
        rest = &digits[len..];
    }
    let [width, height, max_value] = numbers;
    // In a PPM image, one whitespace byte separates the header from the pixels.
    let pixels = rest.get(1..)?;
    let len = u128::from(width) * u128::from(height) * 3;
    let is_whole = width > 0 && height > 0 && max_value == 255 && pixels.len() as u128 == len;
    is_whole.then_some((width, height, pixels))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ppm_converts_to_png_with_same_pixels() {
        let pixels = [255, 0, 0, 0, 255, 0, 0, 0, 255, 1, 2, 3, 4, 5, 6, 7, 8, 9];
        let ppm = [b"P6\n3 2\n255\n".as_slice(), &pixels].concat();
        let png = to_png(ppm.clone()).unwrap();
        let mut reader = png::Decoder::new(std::io::Cursor::new(&png)).read_info().unwrap();
        let mut read = vec![0; reader.output_buffer_size().unwrap()];
        let frame = reader.next_frame(&mut read).unwrap();
        assert_eq!((frame.width, frame.height, read.as_slice()), (3, 2, pixels.as_slice()));
        assert_eq!(to_png(png.clone()).unwrap(), png, "PNG input passes through");
        for cut in 0..ppm.len() {
            assert!(to_png(ppm[..cut].to_vec()).is_err(), "{cut}");
        }
        assert!(to_png(b"P6 4294967295 4294967295 255 ".to_vec()).is_err());
    }
}
