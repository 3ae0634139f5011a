"""From recordings to transcripts, for the recognizers of every family.

    inputs     files, folders, pipes  ->  blocks of samples
    pipeline   blocks  ->  channels  ->  utterances  ->  pieces  ->  batches  ->  results
    engine     what a recognizer must offer for that, and the result that it gives
    formats    results  ->  text, subtitles, tables, JSON
    batch      all of these for a command line

`speech.load` and `gossamer transcribe` both run on this package. Each export holds a copy of it, so
it imports only NumPy and soundfile.
"""
