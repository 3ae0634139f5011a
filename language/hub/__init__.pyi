from . import bert as bert
