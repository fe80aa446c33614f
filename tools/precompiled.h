/* The system headers that most extensions include. setup.py precompiles them. */
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#ifdef __cplusplus
#include <atomic>
#include <cmath>
#include <deque>
#include <ios>
#include <list>
#include <map>
#include <mutex>
#include <stdexcept>
#include <string>
#include <typeinfo>
#include <vector>
#endif
