"""The suffixes by which recordings are told from the other files of a folder.

They stand outside `audio`, whose import needs the extra ``speech``: ``gossamer quantize`` looks for
recordings among the samples of any model.
"""

COMMON = (
    *(".3gp", ".aac", ".aif", ".aiff", ".amr", ".au", ".caf", ".flac", ".gsm", ".m4a", ".mka"),
    *(".mkv", ".mov", ".mp3", ".mp4", ".oga", ".ogg", ".opus", ".sph", ".wav", ".webm", ".wma"),
)
# Transport streams in .ts and .mts are missing, since TypeScript has these suffixes too.
_RARER = (
    *(".3g2", ".3ga", ".3gpp", ".ac3", ".aifc", ".ape", ".asf", ".avi", ".awb", ".bwf", ".flv"),
    *(".m2ts", ".m4b", ".m4v", ".mp2", ".mpeg", ".mpg", ".mpga", ".mxf", ".ogv", ".rf64", ".snd"),
    *(".spx", ".vob", ".w64", ".wave", ".weba", ".wmv", ".wv"),
)
RECORDINGS = (*COMMON, *_RARER)
TRANSCRIPTS = (".csv", ".ctm", ".json", ".jsonl", ".srt", ".tsv", ".txt", ".vtt")
