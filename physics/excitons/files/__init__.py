"""Files of measured spectra and maps of photocurrent, as instruments and people save them."""
