"""Compares the language tags of audio streams, which writers spell in several ways.

Matroska has "ger" where MP4 has "deu", and some programs write "de" or "de-AT". An exported
recognizer runs this code with few packages, so the codes are listed here.
"""

# The codes of each language that has several: that of ISO 639-1, then those of ISO 639-2. The
# withdrawn "iw", "in" and "ji" are still written by older versions of Java.
_TABLE = """
aa/aar ab/abk ae/ave af/afr ak/aka am/amh an/arg ar/ara as/asm av/ava ay/aym az/aze ba/bak be/bel
bg/bul bi/bis bm/bam bn/ben bo/bod/tib br/bre bs/bos ca/cat ce/che ch/cha co/cos cr/cre cs/ces/cze
cu/chu cv/chv cy/cym/wel da/dan de/deu/ger dv/div dz/dzo ee/ewe el/ell/gre en/eng eo/epo es/spa
et/est eu/eus/baq fa/fas/per ff/ful fi/fin fj/fij fo/fao fr/fra/fre fy/fry ga/gle gd/gla gl/glg
gn/grn gu/guj gv/glv ha/hau he/heb/iw hi/hin ho/hmo hr/hrv ht/hat hu/hun hy/hye/arm hz/her ia/ina
id/ind/in ie/ile ig/ibo ii/iii ik/ipk io/ido is/isl/ice it/ita iu/iku ja/jpn jv/jav ka/kat/geo
kg/kon ki/kik kj/kua kk/kaz kl/kal km/khm kn/kan ko/kor kr/kau ks/kas ku/kur kv/kom kw/cor ky/kir
la/lat lb/ltz lg/lug li/lim ln/lin lo/lao lt/lit lu/lub lv/lav mg/mlg mh/mah mi/mri/mao mk/mkd/mac
ml/mal mn/mon mr/mar ms/msa/may mt/mlt my/mya/bur na/nau nb/nob nd/nde ne/nep ng/ndo nl/nld/dut
nn/nno no/nor nr/nbl nv/nav ny/nya oc/oci oj/oji om/orm or/ori os/oss pa/pan pi/pli pl/pol ps/pus
pt/por qu/que rm/roh rn/run ro/ron/rum ru/rus rw/kin sa/san sc/srd sd/snd se/sme sg/sag sh/hbs
si/sin sk/slk/slo sl/slv sm/smo sn/sna so/som sq/sqi/alb sr/srp ss/ssw st/sot su/sun sv/swe sw/swa
ta/tam te/tel tg/tgk th/tha ti/tir tk/tuk tl/tgl tn/tsn to/ton tr/tur ts/tso tt/tat tw/twi ty/tah
ug/uig uk/ukr ur/urd uz/uzb ve/ven vi/vie vo/vol wa/wln wo/wol xh/xho yi/yid/ji yo/yor za/zha
zh/zho/chi zu/zul
"""
_SHORT_CODES = {code: codes[:2] for codes in _TABLE.split() for code in codes.split("/")}


def are_same(first: str, second: str) -> bool:
    """Whether two lowercase tags name one language, and no different regions or scripts of it."""
    # "pt" may be "pt-br" or "pt-pt", but a film can have a dub for each of these two.
    return all(a == b for a, b in zip(_split(first), _split(second), strict=False))


def _split(tag: str) -> list[str]:
    """Returns the subtags, with the language's shortest code."""
    language, *others = tag.replace("_", "-").split("-")
    return [_SHORT_CODES.get(language, language), *others]
